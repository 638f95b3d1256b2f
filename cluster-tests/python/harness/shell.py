"""Commands, and the command blocks of the manual."""

import re
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
BEGAN = time.monotonic()


def say(text: str) -> None:
    print(f"--- {time.monotonic() - BEGAN:4.0f} s  {text}", flush=True)


def sh(script: str, stdin: str = "") -> str:
    """Runs a script that must succeed, and returns its output."""
    command = ["bash", "-ec", script]
    return subprocess.check_output(command, input=stdin, text=True, timeout=600)


def attempt(script: str) -> tuple[bool, str]:
    """Returns whether a script has succeeded, and all that it has printed."""
    ended = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, check=False, timeout=600)
    return ended.returncode == 0, ended.stdout + ended.stderr


def spawn(name: str, command: str, directory: Path = Path()) -> subprocess.Popen[bytes]:
    """Starts a server, which ends with the test's PID namespace."""
    with Path(f"{name}.log").open("a") as log:
        return subprocess.Popen(command.split(), stdout=log, stderr=log, cwd=directory)


def blocks(heading: str, page: str = "kubernetes.md", language: str = "bash") -> list[str]:
    """The blocks of a section of the manual."""
    text = (ROOT / "src/docs" / page).read_text()
    section = re.split(r"\n##+ ", text.split(f"## {heading}\n")[1])[0]
    found = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    assert found, heading
    return found


def follow(heading: str, page: str = "kubernetes.md", before: str = "", language: str = "bash") -> str:
    """Runs the commands of a section, and returns their output."""
    say(heading)
    strict = 'kubectl() { command kubectl --warnings-as-errors "$@"; }'
    said = "".join(sh(f"{strict}\n{before}\n{it}") for it in blocks(heading, page, language))
    print(said, flush=True)
    return said
