"""What a directory has, and random changes of it."""

import mmap
import os
import random
import shutil
import stat
from hashlib import sha256
from pathlib import Path

import dos_cluster as dos

BLOCK = 16 << 10
Content = dict[str, tuple[int, int, bytes | None]]


def content(top: Path) -> Content:
    """The mode, the time and a hash of each path, without the library's own."""
    found: Content = {}
    for parent, directories, files in os.walk(top):
        for path in (Path(parent, it) for it in directories + files):
            name, about = str(path.relative_to(top)), path.lstat()
            if name.startswith((".dos-", "w.journal")):
                continue
            data = None
            if stat.S_ISLNK(about.st_mode):
                data = os.readlink(bytes(path))
            elif stat.S_ISREG(about.st_mode):
                data = sha256(path.read_bytes()).digest()
            found[name] = (about.st_mode, about.st_mtime_ns, data)
    return found


def change_at_random(worker: dos.Worker, dice: random.Random) -> None:
    """One change, to so few paths that files and directories often take each other's names."""

    def some_path() -> str:
        return "/".join(dice.choices("abc", k=dice.randint(1, 3)))

    def some_size() -> int:
        return max(0, dice.randint(0, 3) * BLOCK + dice.choice([-1, 0, 1, 5000]))

    name, at, size = some_path(), some_size(), some_size()
    path = worker.directory / name
    data = dice.randbytes(size) if dice.random() < 0.7 else bytes(size)
    match dice.randrange(17):
        case 0 | 1:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        case 2:
            before = path.stat()
            with path.open("r+b") as file:
                file.seek(at)
                file.write(data)
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        case 3:
            with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
                mapped[dice.randrange(len(mapped))] ^= 1
        case 4:
            os.truncate(path, 0 if dice.random() < 0.5 else at)
            os.truncate(path, size)
        case 5:
            path.replace(worker.directory / some_path())
        case 6:
            is_directory = path.is_dir() and not path.is_symlink()
            shutil.rmtree(path) if is_directory else path.unlink()
        case 7:
            path.mkdir(parents=True)
        case 8:
            path.chmod(dice.choice([0o700, 0o750, 0o755]))
        case 9:
            worker.write(name, data)
        case 10:
            worker.write_at(f"./{name}", at, data)
        case 11:
            worker.truncate(name, size)
        case 12:
            worker.remove(name)
        case 13:
            path.symlink_to(some_path())
        case 14:
            os.link(path, worker.directory / some_path(), follow_symlinks=False)
        case 15:
            time = dice.randrange(-(10**18), 2 * 10**18)
            os.utime(path, ns=(time, time), follow_symlinks=False)
        case 16:
            new = worker.directory / "new"
            new.write_bytes(data)
            new.replace(path)
