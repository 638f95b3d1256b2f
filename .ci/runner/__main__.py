"""Runs tests for the Makefile, and ends with one summary that says what has failed, and why.

runner parts TARGET...    makes each target, also after one has failed
runner lanes TARGETS...   runs `parts` for each quoted list of targets, all at once
runner tests ARGUMENT...  is `cargo nextest run`, and counts a test that could not run as skipped
runner kinds NAME         prints the kinds of tests that may have this name, for `make one`
runner others             prints a filter for the tests that no profile of nextest selects

Calls may be nested. All of them add to the results of the outermost one, which prints the summary.
"""

import os
import signal
import sys
from pathlib import Path

import kinds
import lanes
import nextest
import parts
import summary
from results import Results


def main(command: str, *arguments: str) -> int:
    if command == "kinds":
        print(*kinds.having(arguments[0], Path.cwd()))
        return 0
    if command == "others":
        print(nextest.in_no_profile())
        return 0
    # Tests send these signals, and their programs would inherit that nohup or a shell's `&` ignores them.
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT:
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    outer = os.environ.get("DOS_TEST_RESULTS")
    results = Results(Path(outer)) if outer else Results.create(Path("target/test-logs").resolve())
    os.environ["DOS_TEST_RESULTS"] = str(results.directory)
    before = len(results.all())
    try:
        {"parts": parts.run, "lanes": lanes.run, "tests": nextest.run}[command](arguments, results)
    except KeyboardInterrupt:
        return 130
    finally:
        if not outer:
            print(*summary.lines(results), sep="\n")
    return int(any(it.verdict == "FAILED" for it in results.all()[before:]))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
