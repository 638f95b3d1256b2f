"""corrupt.py FAULT SEED OLD FILE...: damages one of the files, as a bad disk would.

A stale block comes from the file of the same name below the directory OLD. For `eio`, the reader
must have loaded preload.c with the directory /srv/faults.
"""

import os
import random
import sys
from pathlib import Path

BLOCK = 4096


def main(fault: str, seed: str, old_directory: str, *files: str) -> None:
    choose = random.Random(seed).choice
    path = Path(choose(sorted(it for it in files if os.path.getsize(it))))
    data = path.read_bytes()
    earlier = next(Path(old_directory).rglob(path.name), None)
    old = (earlier.read_bytes() if earlier and fault == "stale" else b"").ljust(
        len(data), b"\0"
    )

    # A byte that the fault changes, and not one of the padding.
    block = choose(
        [
            at
            for at in range(0, len(data), BLOCK)
            if data[at : at + BLOCK] != old[at : at + BLOCK]
        ]
        or [0]
    )
    at = choose(
        [
            at
            for at, byte in enumerate(data[block : block + BLOCK], block)
            if byte != old[at]
        ]
        or [0]
    )
    print(f"{fault} at {at} of {path}")

    file, before = os.open(path, os.O_WRONLY), path.stat()
    if fault == "flip":
        os.pwrite(file, bytes([data[at] ^ 1 << choose(range(8))]), at)
    elif fault == "truncate":
        os.ftruncate(file, at)
    elif fault == "eio":
        # No new file may get the number of this inode.
        os.link(path, "/srv/faults/bad_file")
        Path("/srv/faults/bad_offset").write_text(str(at))
        Path("/srv/faults/bad_inode").write_text(str(path.stat().st_ino))
    else:
        os.pwrite(file, old[block : min(block + BLOCK, len(data))], block)

    # `prune` would keep an object with a new date.
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


main(*sys.argv[1:])
