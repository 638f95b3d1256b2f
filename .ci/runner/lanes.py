"""Makes several lists of targets side by side, for work that would leave a core idle."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from results import Result, Results


def run(lanes: Sequence[str], results: Results) -> None:
    # Each lane has its own results, or a part would be blamed for another lane's failure.
    started = []
    for lane in lanes:
        own = Results.create(results.directory / "lanes")
        command = [sys.executable, "-B", str(Path(__file__).parent), "parts", *lane.split()]
        child = subprocess.Popen(command, env=os.environ | {"DOS_TEST_RESULTS": str(own.directory)})
        started.append((lane, own, child))

    try:
        for _, _, child in started:
            child.wait()
    finally:
        # After Ctrl-C too, the summary names what has failed so far.
        for lane, own, child in started:
            for result in own.all():
                results.add(result)
            code = child.returncode
            if code and not any(it.verdict == "FAILED" for it in own.all()):
                results.add(Result("part", lane, "FAILED", reason=[f"the lane's runner exited with {code}"]))
