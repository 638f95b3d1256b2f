"""onlooker.py SERVER_PID: looks at a file while its change waits for a server that is paused."""

import errno
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SERVER = int(sys.argv[1])


def watched(change: Callable[[], object], fails: bool) -> None:
    os.kill(SERVER, signal.SIGSTOP)
    while "stopped" not in Path(f"/proc/{SERVER}/status").read_text():
        pass
    with ThreadPoolExecutor() as threads:
        done = threads.submit(change)
        until = time.monotonic() + (60 if fails else 0.5)
        while not done.done() and time.monotonic() < until:
            os.system("stat --cached=never log >/dev/null; cat log >/dev/null")
        os.kill(SERVER, signal.SIGCONT)
        assert getattr(done.exception(), "errno", None) == (
            errno.EIO if fails else None
        )


def append(letter: bytes) -> None:
    block = mmap.mmap(-1, 4096)
    block[:] = letter * len(block)
    os.write(log, block)


log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DIRECT)
os.mkdir("links")
os.link("log", "links/1")
append(b"A")
watched(lambda: os.unlink("links/1"), fails=False)
os.link("log", "links/2")

watched(lambda: append(b"B"), fails=True)
append(b"C")
assert Path("log").read_bytes() == b"A" * 4096 + b"C" * 4096
