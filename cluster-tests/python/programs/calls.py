"""System calls that pjdfstest and fsx leave out. `calls.py STEP`, in the mount."""

import ctypes
import errno
import fcntl
import mmap
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
NOT_UTF8 = Path(os.fsdecode(b"\xff\xfe"))
HOLE = 1 << 40


def fails(code: int, call: Callable[..., object], *arguments: object) -> None:
    try:
        found = ctypes.get_errno() if call(*arguments) == -1 else 0
    except OSError as error:
        found = error.errno or 0
    assert found == code, f"{call} {arguments}: {os.strerror(found)}"


def create(name: str, flags: int = 0) -> int:
    return os.open(name, os.O_RDWR | os.O_CREAT | flags, 0o644)


def make() -> None:
    Path("d/e").mkdir(parents=True)
    Path("d/e/f").write_text("moved")
    os.rename("d", "dir")
    os.link("dir/e/f", "hard")
    os.symlink("dir/e/f", "soft")
    os.chmod("hard", 0o640)
    os.chown("hard", 12, 34)
    os.setxattr("hard", "user.a", b"\0")
    os.utime("hard", ns=(1, -1_500_000_001))
    NOT_UTF8.write_text("bytes")
    os.mkfifo("fifo")
    os.pwrite(create("sparse"), b"end", HOLE)
    os.posix_fallocate(create("mapped"), 0, 8192)
    with mmap.mmap(create("mapped"), 0) as shared:
        shared[:6] = b"shared"
        os.write(create("direct", os.O_DIRECT), shared)
    with mmap.mmap(create("mapped"), 0, mmap.MAP_PRIVATE) as private:
        private[:7] = b"private"
    gone = create("gone")
    os.unlink("gone")
    os.write(gone, b"open")
    assert (os.pread(gone, 9, 0), os.fstat(gone).st_nlink) == (b"open", 0)
    with socket.create_server("socket", family=socket.AF_UNIX):
        socket.socket(socket.AF_UNIX).connect("socket")
    fcntl.flock(create("hard"), fcntl.LOCK_EX)
    fails(errno.EAGAIN, fcntl.flock, create("soft"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    fails(errno.EEXIST, create, "hard", os.O_EXCL)
    fails(errno.EFBIG, os.truncate, "hard", 1 << 60)
    assert os.statvfs(".").f_bavail > 0
    check()


def refused() -> None:
    here, no_replace, whiteout, punch_hole = os.open(".", 0), 1, 4, 3
    fails(errno.EEXIST, LIBC.renameat2, here, b"soft", here, b"hard", no_replace)
    fails(0, LIBC.renameat2, here, b"socket", here, b"renamed", no_replace)
    fails(errno.EINVAL, LIBC.renameat2, here, b"soft", here, b"hard", whiteout)
    one = ctypes.c_int64(1)
    fails(errno.EOPNOTSUPP, LIBC.fallocate, create("hard"), punch_hole, one, one)
    fails(errno.EOPNOTSUPP, os.setxattr, "hard", "system.a", b"")
    fails(errno.ENOSPC, os.setxattr, "hard", "user.b", bytes(64 << 10))
    fails(errno.EOPNOTSUPP, os.open, ".", os.O_TMPFILE | os.O_RDWR)


def check() -> None:
    stat = os.stat("dir/e/f")
    assert (stat.st_mode, stat.st_uid, stat.st_gid) == (0o100640, 12, 34), stat
    assert (stat.st_nlink, stat.st_mtime_ns) == (2, -1_500_000_001), stat
    assert os.path.samefile("hard", "soft") and Path("soft").is_symlink()
    assert (Path("hard").read_text(), NOT_UTF8.read_text()) == ("moved", "bytes")
    assert os.getxattr("dir/e/f", "user.a") == b"\0"
    assert Path("fifo").is_fifo() and not {"gone", "d", ".dos"} & set(os.listdir())
    assert os.lseek(create("sparse"), 0, os.SEEK_DATA) == HOLE
    assert os.pread(create("sparse"), 9, HOLE - 1) == b"\0end"
    for name in "mapped", "direct":
        assert Path(name).read_bytes() == b"shared".ljust(8192, b"\0")


def outage() -> None:
    """Without a majority, every way to sync must time out, and the backlog must end."""
    plain, page = create("plain"), mmap.mmap(-1, 4096)
    os.write(plain, page)
    fails(errno.EIO, os.fsync, plain)
    fails(errno.EIO, os.fdatasync, plain)
    fails(errno.EIO, os.fsync, os.open(".", 0))
    fails(errno.EIO, mmap.mmap(plain, 0).flush)
    for flags in os.O_SYNC, os.O_DSYNC, os.O_DSYNC | os.O_DIRECT:
        fails(errno.EIO, os.write, create("plain", flags), page)
    os.mkdir("below")
    fails(errno.EIO, os.write, create("below/db-wal"), page)
    for _ in range(127):
        os.pwrite(plain, bytes(1 << 20), 0)
    fails(errno.EIO, lambda: [os.pwrite(plain, bytes(1 << 20), 0) for _ in range(4)])


for step in sys.argv[1:]:
    globals()[step]()
