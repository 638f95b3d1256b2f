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
words = Path(text).read_bytes().split()
batches = len(words) // BATCH + 2  # the last one only receives


def outbox(batch: int) -> str:
    return f"outbox-{batch // 50}"  # a journal only grows, so each takes 50 batches


def count(worker: dos_cluster.Worker) -> Counter[str]:
    saved, received = json.loads(worker.read("state") or "[{}, 0]")
    counts = Counter[str](saved)
    for n in range(worker.last_checkpoint.number, batches):
        if n > 0:  # the peer's words from the previous batch
            journal = f"words/{WORKERS[1 - own]}/{outbox(n - 1)}"
            line = cluster.read(journal, received, confirmed=True)
            counts.update(word.decode() for word in line.split())
            received = received + len(line) if outbox(n) == outbox(n - 1) else 0
        if outbox(n - 2) != outbox(n - 1):  # the peer has read all of that one
            worker.remove_journal(outbox(n - 2))

        batch = words[n * BATCH : (n + 1) * BATCH][own::2]
        counts.update(w.decode() for w in batch if zlib.crc32(w) % 2 == own)
        others = b" ".join(w for w in batch if zlib.crc32(w) % 2 != own)
        worker.open_journal(outbox(n)).append(others + b"\n")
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
