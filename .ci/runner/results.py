"""The results and logs of one run, in a directory that its nested calls share."""

import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

RUNS_KEPT = 20
LAST_LINES = 20

Verdict = Literal["ok", "skipped", "FAILED"]


@dataclass
class Result:
    kind: Literal["part", "test"]
    name: str
    verdict: Verdict
    seconds: float = 0
    # Why it was skipped or has failed. A part has no reason if the tests in it give theirs.
    reason: list[str] = field(default_factory=list)


@dataclass
class Results:
    directory: Path

    @staticmethod
    def create(parent: Path) -> "Results":
        parent.mkdir(parents=True, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-", time.gmtime()), dir=parent))
        (directory / "results.jsonl").touch()
        for old in sorted(parent.glob("*/results.jsonl"), key=lambda it: it.stat().st_mtime)[:-RUNS_KEPT]:
            shutil.rmtree(old.parent)
        return Results(directory)

    def add(self, result: Result) -> None:
        with (self.directory / "results.jsonl").open("a") as file:
            print(json.dumps(asdict(result)), file=file)

    def all(self) -> list[Result]:
        return [Result(**json.loads(it)) for it in (self.directory / "results.jsonl").read_text().splitlines()]

    def follow(self, name: str, command: Sequence[str], edit: Callable[[str], str] = str) -> tuple[bool, list[str]]:
        """Runs a command, and shows and logs its edited lines. Returns whether it has succeeded, and those lines."""
        lines = []
        with (
            (self.directory / f"{name}.log").open("a") as log,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace") as child,
        ):
            assert child.stdout
            for line in filter(None, map(edit, child.stdout)):
                print(line, end="", flush=True)
                print(line, end="", flush=True, file=log)
                lines.append(line.rstrip())
        return child.returncode == 0, lines
