"""Counts words with two workers: python wordcount.py w1|w2 TEXT DIRECTORY."""

import json
import sys
import zlib
from collections import Counter
from pathlib import Path

import dos_cluster

WORKERS, BATCH = ["w1", "w2"], 100
name, text, directory = sys.argv[1:]
own = WORKERS.index(name)
peer = WORKERS[1 - own]
words = Path(text).read_bytes().split()
batches = len(words) // BATCH + 2  # the last one only receives


def count(worker: dos_cluster.Worker) -> Counter[str]:
    saved, received = json.loads(worker.read("state") or "[{}, 0]")
    counts = Counter[str](saved)
    outbox = worker.open_journal("outbox")
    for n in range(worker.last_checkpoint.number, batches):
        if n > 0:  # the peer's words from the previous batch
            line = cluster.read(f"words/{peer}/outbox", received, confirmed=True)
            counts.update(word.decode() for word in line.split())
            received += len(line)
        outbox.release(outbox.end)  # the peer reads those bytes for this checkpoint

        batch = words[n * BATCH : (n + 1) * BATCH][own::2]
        counts.update(w.decode() for w in batch if zlib.crc32(w) % 2 == own)
        others = b" ".join(w for w in batch if zlib.crc32(w) % 2 != own)
        outbox.append(others + b"\n")
        worker.write("state", json.dumps([counts, received]).encode())
        job.wait(worker.checkpoint())  # durable for both workers
    return counts


with dos_cluster.connect() as cluster:
    job = cluster.job("words", workers=WORKERS)
    while True:
        try:
            with job.resume(name, directory) as worker:
                print(json.dumps(count(worker)))
            break
        except dos_cluster.RolledBack:
            continue  # the other worker has restarted
