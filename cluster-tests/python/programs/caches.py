"""What the kernel answers from its caches. Start it as the program of `run`, in the mount."""

import mmap
import os
import re
import sqlite3
import subprocess
from pathlib import Path

FILES, MIB = 1000, 1 << 20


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
        directory = Path("tree", str(nth % 4))
        directory.mkdir(parents=True, exist_ok=True)
        (directory / str(nth)).write_text("text\n")
        (directory / f"{nth}.link").symlink_to(str(nth))

    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    opens = 2 * FILES if (6, 9) <= release < (6, 19) else 0
    # The directories take some.
    count = requests_when_cached("grep -r text tree")
    assert count < opens + FILES // 2, count
    count = requests_when_cached("find tree -printf '%s %l'")
    assert count < FILES // 2, count


def repeated_queries_take_no_requests() -> None:
    """Before each query, SQLite looks for two files that are not there."""
    db = sqlite3.connect("db", isolation_level=None)
    db.executescript("CREATE TABLE t(v); INSERT INTO t VALUES ('found')")
    before = requests()
    for _ in range(1000):
        assert db.execute("SELECT * FROM t").fetchall() == [("found",)]
    # The directory takes ten a second.
    count = requests() - before
    assert count < 200, count


def a_listing_has_the_changes_since_one_that_overlaps_it() -> None:
    Path("many").mkdir()
    for nth in range(3000):
        Path(f"many/{nth:05}").touch()

    with os.scandir("many") as earlier:
        for _ in range(2900):
            next(earlier)
        os.rename("many/02500", "many/renamed")
        with os.scandir("many") as later:
            names = {next(later).name}
            list(earlier)
            names |= {it.name for it in later}
    assert "renamed" in names and "02500" not in names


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
repeated_queries_take_no_requests()
a_listing_has_the_changes_since_one_that_overlaps_it()
only_cached_holes_count_as_data()
