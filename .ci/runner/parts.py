"""Makes targets one after the other."""

import re
import time
from collections.abc import Sequence

import needs
from results import LAST_LINES, Result, Results


def run(targets: Sequence[str], results: Results) -> None:
    for target in targets:
        print(f"=== make {target}", flush=True)
        before = len(results.all())
        began = time.monotonic()
        has_succeeded, lines = results.follow(target, ["make", "--no-print-directory", target])
        part = Result("part", target, "ok", time.monotonic() - began)
        inner = results.all()[before:]
        if not has_succeeded and not any(it.verdict == "FAILED" for it in inner):
            part.reason = cause(lines)
        # Parts inside this one have reported their own skips.
        if not any(it.kind == "part" for it in inner):
            for skip in needs.skips(lines).values():
                results.add(skip)
        verdicts = {it.verdict for it in results.all()[before:]}
        if not has_succeeded or "FAILED" in verdicts:
            part.verdict = "FAILED"
        elif verdicts == {"skipped"}:
            part.verdict = "skipped"
        results.add(part)


def cause(lines: list[str]) -> list[str]:
    """The last lines of a command that has failed, without the progress of cargo."""
    said = [it for it in lines if it and not re.match(r" +(Compiling|Checking|Downloaded) ", it)]
    return said[-LAST_LINES:] or ["it printed nothing"]
