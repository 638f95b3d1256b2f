"""What the programs under `dos-cluster run` share: a log outside the mount.

Each is started as `PROGRAM.py DIR LOG`. It checks its files against the log, and then
commits the numbers 1, 2, 3, ... for ever. A line of the log is `PID EVENT NUMBER`.
"""

import hashlib
import os
import sys
import threading
import time
from pathlib import Path

DIR, LOG = map(Path, sys.argv[1:3])
_log = os.open(LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def log(event: str, number: int = 0) -> None:
    os.write(_log, f"{os.getpid()} {event} {number}\n".encode())


def value(number: int) -> bytes:
    return hashlib.shake_128(str(number).encode()).digest(300)


def verify(newest: int) -> None:
    """Fails if more was acknowledged than the files have."""
    lines = [line.split() for line in LOG.read_text().splitlines()]
    acknowledged = max((int(n[-1]) for n in lines if n[-2:-1] == ["ack"]), default=0)
    assert newest >= acknowledged, (
        f"{acknowledged} were acknowledged, {newest} are here"
    )
    log("verified", newest)


def _beat() -> None:
    """Shows that the program lives, even while it waits for its files."""
    while True:
        log("alive")
        time.sleep(0.02)


threading.Thread(target=_beat, daemon=True).start()
