"""Divides the word counts among three workers: python rescale.py w1|w2|w3 DIRECTORY."""

import json
import sys
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import dos_cluster

OLD, NEW = ["w1", "w2"], ["w1", "w2", "w3"]
name, directory = sys.argv[1:]
old = dos_cluster.connect().job("words", OLD)
new = dos_cluster.connect().job("words-3", NEW)


def own_share() -> dict[str, int]:
    counts = Counter[str]()
    for source in OLD:
        with TemporaryDirectory() as copy:
            old.copy(source, copy, at="rescale")
            counts.update(json.loads(Path(copy, "state").read_bytes())[0])
    return {w: n for w, n in counts.items() if NEW[zlib.crc32(w.encode()) % 3] == name}


while True:
    with suppress(dos_cluster.RolledBack), new.resume(name, directory) as worker:
        if worker.last_checkpoint.number == 0:
            worker.write("state", json.dumps(own_share()).encode())
            new.wait(worker.checkpoint())
        print(worker.read("state").decode())  # the new job's own loop goes here
        break
