"""Runs nextest, which cannot skip a test that has started: such a test reports its skip in a file, and returns."""

import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

import needs
from parts import cause
from results import LAST_LINES, Result, Results

CONFIG = Path(__file__).resolve().parents[2] / ".config/nextest.toml"


def in_no_profile() -> str:
    """A filter for the tests that no profile selects. Nextest can only negate one profile at a time."""
    filters = re.findall(r"default-filter = '''(.*?)'''", CONFIG.read_text(), re.DOTALL)
    return " & ".join(f"not ({' '.join(it.split())})" for it in filters)


def run(arguments: Sequence[str], results: Results) -> None:
    report = Path("target/nextest", os.environ.get("NEXTEST_PROFILE", "default"), "junit.xml")
    report.unlink(missing_ok=True)
    with tempfile.NamedTemporaryFile() as file:
        os.environ["DOS_TEST_SKIPS"] = file.name

        def skips() -> dict[str, Result]:
            return needs.skips(Path(file.name).read_text().splitlines())

        command = [os.environ["DOS_TEST_NEXTEST"], "nextest", "run", "--color=never", f"--config-file={CONFIG}"]
        has_succeeded, lines = results.follow("nextest", [*command, *arguments], lambda line: corrected(line, skips()))
        skipped = skips()
    cases = ElementTree.parse(report).findall(".//testcase") if report.exists() else []
    tests = [result_of(it, skipped) for it in cases if it.find("skipped") is None]
    if not has_succeeded and not any(it.verdict == "FAILED" for it in tests):
        tests.append(Result("test", "cargo nextest run", "FAILED", reason=cause(lines)))
    for test in tests:
        results.add(test)


def corrected(line: str, skips: dict[str, Result]) -> str:
    """A line of nextest as it is shown: no skip counts as passed, and tests that pass within a second are left out."""
    if re.match(r" +(PASS|LEAK) \[", line) and line.split()[-1] in skips:
        return re.sub("PASS|LEAK", "SKIP", line, count=1)
    return "" if re.match(r" +(Summary \[|PASS \[ +0\.)", line) else line


def result_of(case: ElementTree.Element, skips: dict[str, Result]) -> Result:
    name = case.attrib["name"]
    seconds = float(case.attrib["time"])
    failures = case.findall("failure") + case.findall("error")
    if not failures:
        return skips.get(name, Result("test", name, "ok", seconds))
    # A failed cluster prints the logs of its nodes last, which would hide the phase that the test was in.
    printed = re.split(r"(?m)^(?:=== the end of|failures:$)", case.findtext("system-out", ""))[0]
    panic = re.sub(
        r"(?m)^(stack backtrace:|note: .*RUST_BACKTRACE.*| +\d+: .*| +at .*)$", "", case.findtext("system-err", "")
    )
    said = [it for it in panic.splitlines() if it]
    if len(said) > LAST_LINES:
        said[LAST_LINES // 2 : -LAST_LINES // 2] = ["..."]
    context = [it for it in printed.splitlines() if it][-5:]
    return Result(
        "test", name, "FAILED", seconds, [*context, *said, f"{failures[0].get('type')}, after {seconds:.0f} s"]
    )
