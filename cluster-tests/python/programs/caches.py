"""What the kernel answers from its caches. Start it as the program of `run`, in the mount."""

import ctypes
import mmap
import os
import re
import subprocess
from pathlib import Path

FILES, MIB = 200, 1 << 20
RENAME_EXCHANGE, AT_FDCWD = 2, -100


def requests() -> int:
    """How often the threads that serve the mount have read, which they do for each request."""
    process = Path("/proc/self")
    while not (
        threads := [
            it.parent
            for it in process.glob("task/*/comm")
            if it.read_text().startswith("fuser-")
        ]
    ):
        parent = re.findall(r"PPid:\s+(\d+)", (process / "status").read_text())[0]
        process = Path("/proc", parent)
    counters = "".join((it / "io").read_text() for it in threads)
    return sum(map(int, re.findall(r"syscr: (\d+)", counters)))


def requests_when_cached(script: str) -> int:
    """The first run reads the content, and the second the access times."""
    for _ in range(3):
        before = requests()
        subprocess.run(script, shell=True, check=True, stdout=subprocess.DEVNULL)
    return requests() - before


def cached_files_take_no_requests() -> None:
    for nth in range(FILES):
        directory = Path("tree", str(nth // 5))
        directory.mkdir(parents=True, exist_ok=True)
        (directory / str(nth)).write_text("text\n")
        (directory / f"{nth}.link").symlink_to(str(nth))

    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    opens = 2 * FILES if (6, 9) <= release < (6, 19) else 0
    assert (count := requests_when_cached("grep -r text tree")) <= opens + 10, count
    listing = "find tree -printf '%s %l'"
    assert (count := requests_when_cached(listing)) <= 10, count


def entries(directory: str) -> dict[str, int]:
    """The inodes that a listing has, which may differ from those of `stat`."""
    libc = ctypes.CDLL(None)
    buffer, found = ctypes.create_string_buffer(4096), {}
    opened = os.open(directory, os.O_RDONLY)
    length = libc.getdents64(opened, buffer, len(buffer))
    os.close(opened)
    rest = buffer.raw[:length]
    while rest:
        name = rest[19:].partition(b"\0")[0].decode()
        found[name] = int.from_bytes(rest[:8], "little")
        rest = rest[int.from_bytes(rest[16:18], "little") :]
    return found


def listings_follow_changes() -> None:
    def check(*directories: str) -> None:
        for directory in directories * 2:
            for name, inode in entries(directory).items():
                assert os.lstat(f"{directory}/{name}").st_ino == inode, name

    for name in "a/moved", "b/other":
        Path(name).mkdir(parents=True)
    check("a", "b", "a/moved", "b/other")
    os.rename("a/moved", "b/moved")
    check("a", "b", "b/moved")
    assert set(entries("b")) == {".", "..", "moved", "other"}

    Path("a/file").touch()
    check("a")
    swap = AT_FDCWD, b"a/file", AT_FDCWD, b"b/other", RENAME_EXCHANGE
    assert ctypes.CDLL(None).renameat2(*swap) == 0
    check("a", "b", "a/file")


def only_cached_holes_count_as_data() -> None:
    file = os.open("sparse", os.O_RDWR | os.O_CREAT)
    os.write(file, bytes(4096))
    os.pwrite(file, b"end", 1024 * MIB)
    os.pread(file, 3, 1024 * MIB)
    with mmap.mmap(file, 0) as memory:
        # The local file has a hole here, and the kernel has never read the page.
        memory[:4] = b"data"
        assert os.lseek(file, 0, os.SEEK_DATA) == 0
        assert 0 < os.lseek(file, 0, os.SEEK_HOLE) <= 16 * MIB
        assert os.lseek(file, 16 * MIB, os.SEEK_DATA) > 1000 * MIB
        assert os.lseek(file, 1024 * MIB, os.SEEK_HOLE) == 1024 * MIB + 3


cached_files_take_no_requests()
listings_follow_changes()
only_cached_holes_count_as_data()
