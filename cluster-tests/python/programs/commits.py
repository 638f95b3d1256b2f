"""Programs that commit in the working directory. The first argument names one."""

import mmap
import os
import signal
import socketserver
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path


def sqlite(holder: str) -> None:
    """Commits ten rows with the defaults, and loses the host."""
    db = sqlite3.connect("db", isolation_level=None)
    db.execute("CREATE TABLE t(v)")
    for _ in range(10):
        db.execute("INSERT INTO t VALUES (1)")
    os.kill(int(holder), signal.SIGKILL)


def names() -> None:
    """Prints which changes of names time out, after the end of its input."""

    def sync(name: str) -> None:
        with open(name, "w") as file:
            print(name, file=file, flush=True)
            os.fsync(file)

    os.mkdir("directory")
    with ThreadPoolExecutor() as threads:
        list(
            threads.map(sync, ["removed", "moved", "linked", "replaced", "directory/f"])
        )
    Path("plain").touch()
    os.system("touch foreign; sync foreign")
    print("synced", flush=True)
    sys.stdin.read()
    for change in [
        "unlink foreign",
        "rename plain new",
        "unlink removed",
        "rename moved there",
        "link linked twice",
        "rename new replaced",
        "rename directory folder",
    ]:
        verb, *paths = change.split()
        try:
            getattr(os, verb)(*paths)
        except OSError as error:
            print(change, error.errno, end=", ")


def publish(draft: str, name: str) -> None:
    """Writes and syncs a draft, adds to it after the end of its input, and gives it its name."""
    with open(draft, "w", buffering=1) as file:
        print(name, file=file)
        os.fsync(file)
        print("synced", flush=True)
        sys.stdin.read()
        print("end", file=file)
    os.rename(draft, name)


def evicted() -> None:
    """Overwrites 8 KiB by one call, from shared memory whose end is not mapped in, as after memory pressure."""
    memory = mmap.mmap(-1, 3 * 4096)
    memory.write(b"n" * len(memory))
    memory.madvise(mmap.MADV_DONTNEED, 2 * 4096, 4096)
    file = os.open("page", os.O_WRONLY)
    assert os.pwrite(file, memoryview(memory)[2048:][:8192], 0) == 8192
    os.fdatasync(file)


def page(port: str) -> None:
    """Serves one page without a lock. `get` reads it, `grow` appends to another file, and any other word overwrites it."""
    file = os.open("page", os.O_RDWR | os.O_CREAT)
    other = os.open("other", os.O_RDWR | os.O_CREAT)
    os.write(file, b" " * 8192)

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            word = self.rfile.readline().strip()
            print("asked", word.decode(), flush=True)
            if word == b"grow":
                os.ftruncate(other, os.fstat(other).st_size + 1)
            elif word != b"get":
                os.pwrite(file, word.ljust(4096), 0)
            self.wfile.write(os.pread(file, 4096, 0).strip())

    socketserver.ThreadingTCPServer(("127.0.0.1", int(port)), Handler).serve_forever()


globals()[sys.argv[1]](*sys.argv[2:])
