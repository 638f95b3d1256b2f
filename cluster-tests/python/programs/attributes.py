"""Extended attributes, ACLs and exchanges, as root.

| `attributes.py compare PLAIN MOUNT SEED` | makes the same random calls in both, as several users |
| `attributes.py show DIR` | prints all files with their owners, modes and attributes |
| `attributes.py show DIR exported` | the same without what an export leaves out |
| `attributes.py exchange ONE OTHER` | swaps two names |
"""

import ctypes
import errno
import os
import random
import stat
import struct
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
STEPS = 4000
ACCESS = "system.posix_acl_access"
DEFAULT = "system.posix_acl_default"
CAPABILITY = "security.capability"
NAMES = [
    "user.a",
    "user.a",
    "user.\udcff",
    "user.",
    "trusted.a",
    "security.a",
    "other.a",
]
# The groups of each user, its own first.
USERS = {0: [0], 1001: [1001], 1002: [1002, 1001], 1003: [1003]}


def exchange(one: str, other: str) -> None:
    here = -100
    if LIBC.renameat2(here, one.encode(), here, other.encode(), 2) != 0:
        raise OSError(ctypes.get_errno(), "cannot exchange")


def any_acl(dice: random.Random) -> bytes:
    def named(tag: int) -> list[tuple[int, int]]:
        return [(tag, it) for it in USERS if dice.random() < 0.2]

    entries = [(1, -1), *named(2), (4, -1), *named(8)]
    if len(entries) > 2 or dice.random() < 0.2:
        entries.append((16, -1))
    entries.append((32, -1))
    rights = [7, 7, 7, 7, 6, 5, 4, 0]
    return b"\2\0\0\0" + b"".join(
        struct.pack("<HHi", tag, dice.choice(rights), it) for tag, it in entries
    )


def opened(
    path: str, flags: int, use: Callable[[int], object], mode: int = 0
) -> object:
    file = os.open(path, flags, mode)
    try:
        return use(file)
    finally:
        os.close(file)


def any_call(dice: random.Random, paths: list[str]) -> tuple[str, Callable[[], object]]:
    path, other = dice.choices(paths, k=2)
    parents = [it for it in paths if os.path.isdir(it) and it.count("/") < 2]
    new = f"{dice.choice(parents)}/{dice.choice('abcd')}"
    mode = dice.choice([0o777, 0o777, 0o666, 0o750, 0o600, 0o1777, 0o2777, 0o6777])
    name = dice.choice(NAMES)
    known = dice.choice([name, name, ACCESS, DEFAULT])
    value = dice.randbytes(dice.choice([0, 1, 300]))
    flags = dice.choice([0, 0, os.XATTR_CREATE, os.XATTR_REPLACE])
    acl = any_acl(dice)
    user, group = dice.sample([-1, *USERS], k=2)
    net_raw = struct.pack("<5I", 0x2000001, 1 << 13, 0, 0, 0)
    calls: dict[str, Callable[[], object]] = {
        "create": lambda: opened(new, os.O_CREAT | os.O_EXCL, bool, mode),
        "mkdir": lambda: os.mkdir(new, mode),
        "symlink": lambda: os.symlink("nowhere", new),
        "link": lambda: os.link(path, new, follow_symlinks=False),
        "unlink": lambda: os.unlink(path),
        "rmdir": lambda: os.rmdir(path),
        "rename": lambda: os.rename(path, new),
        "exchange": lambda: exchange(path, other),
        "chmod": lambda: os.chmod(path, mode),
        "chown": lambda: os.lchown(path, user, group),
        "read": lambda: opened(path, os.O_RDONLY, lambda it: os.read(it, 9)),
        "write": lambda: opened(path, os.O_WRONLY, lambda it: os.write(it, value)),
        "truncate": lambda: os.truncate(path, len(value)),
        "allocate": lambda: opened(
            path, os.O_WRONLY, lambda it: os.posix_fallocate(it, 0, 9)
        ),
        "set": lambda: os.setxattr(path, name, value, flags, follow_symlinks=False),
        "get": lambda: os.getxattr(path, known, follow_symlinks=False),
        "list": lambda: sorted(os.listxattr(path, follow_symlinks=False)),
        "remove": lambda: os.removexattr(path, known, follow_symlinks=False),
        "access": lambda: os.setxattr(path, ACCESS, acl),
        "default": lambda: os.setxattr(path, DEFAULT, acl),
        "capability": lambda: os.setxattr(path, CAPABILITY, net_raw),
    }
    kind = dice.choice([*calls, "create", "create", "set"])
    return (
        f"{kind} {path} {other} {new} {mode:o} {name!a} {known!a} {flags} {user}:{group}",
        calls[kind],
    )


def result_for(user: int, call: Callable[[], object]) -> object:
    os.setgroups(USERS[user][1:])
    os.setegid(USERS[user][0])
    os.seteuid(user)
    try:
        return call()
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    finally:
        os.seteuid(0)
        os.setegid(0)


def picture(path: str = ".", is_exported: bool = False) -> dict[str, str]:
    found = os.lstat(path)
    mode = found.st_mode
    names = sorted(os.listxattr(path, follow_symlinks=False))
    if is_exported:
        names = [it for it in names if it.startswith(("user.", "system."))]
        mode &= ~0 if stat.S_ISDIR(mode) else ~0o6000
    values = {it: os.getxattr(path, it, follow_symlinks=False).hex() for it in names}
    content = Path(path).read_bytes()[:9].hex() if stat.S_ISREG(mode) else ""
    files = {
        path: f"{mode:o} {found.st_uid}:{found.st_gid} {found.st_nlink} {content} {values!a}"
    }
    for name in sorted(os.listdir(path)) if stat.S_ISDIR(mode) else []:
        files |= picture(f"{path}/{name}", is_exported)
    return files


def compare(plain: str, mount: str, seed: str) -> None:
    dice = random.Random(seed)
    succeeded: Counter[str] = Counter()
    os.chdir(plain)
    wanted = picture()
    for step in range(STEPS):
        what, call = any_call(dice, list(wanted))
        user = dice.choice([0, *USERS])
        os.umask(dice.choice([0, 0o022, 0o077]))
        os.chdir(mount)
        result = result_for(user, call)
        # Looking at all files refreshes the kernel's caches, and could hide a stale one.
        found = picture() if step % 10 == 9 else None
        os.chdir(plain)
        expected = result_for(user, call)
        before, wanted = wanted, picture()
        context = f"step {step}, user {user}: {what} on {before[what.split()[1]]}"
        assert result == expected, f"{context}: {result}, not {expected}"
        assert not found or found == wanted, (
            f"{context}: {found.items() - wanted.items()}, not {wanted.items() - found.items()}"
        )
        succeeded[what.split()[0]] += not isinstance(result, str)
    assert all(succeeded.values()), succeeded


def show(directory: str, exported: str = "") -> None:
    os.chdir(directory)
    for path, text in picture(is_exported=bool(exported)).items():
        print(path, text)


globals()[sys.argv[1]](*sys.argv[2:])
