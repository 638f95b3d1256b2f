"""Drives two workers of `demo legacy`, and adds their results to a file.

legacy_crew.py SERVER DIR RESULTS LAST   resumes in DIR, makes the checkpoints up to LAST, and waits until its input ends
"""

import json
import os
import subprocess
import sys
from typing import Any

ITEMS_PER_CHECKPOINT = 400
server, directory, results, last = sys.argv[1:]


def start(name: str) -> subprocess.Popen[str]:
    flags = f"--app count --name {name} --workers w1,w2 --my-control 127.0.0.1:1 --my-data 127.0.0.1:2"
    places = ["--resilience-dir", directory, "--resilience-dos-server", server]
    command = [os.environ["BIN"], "demo-legacy-worker", *flags.split(), *places]
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def ask(worker: subprocess.Popen[str], order: dict[str, Any] | None) -> Any:
    assert worker.stdin and worker.stdout
    if order:
        print(json.dumps(order), file=worker.stdin, flush=True)
    return json.loads(worker.stdout.readline())


def ask_all(order: dict[str, Any] | None) -> list[Any]:
    return [ask(it, order) for it in workers]


workers = [start("w1"), start("w2")]
started = ask_all(None)[0]
rollback = int(started["recovering"])
if rollback:
    ask_all({"do": "rollback", "id": started["complete"]})

with open(results, "a") as sink:
    for done in range(started["complete"], int(last)):
        items = {
            "from": done * ITEMS_PER_CHECKPOINT,
            "to": (done + 1) * ITEMS_PER_CHECKPOINT,
        }
        for fed in ask_all({"do": "feed", **items}):
            sink.writelines(f"{it['key']} {it['number']}\n" for it in fed["emissions"])
        checkpoint = ask(workers[0], {"do": "begin", "rollback": rollback})["id"]
        for step in ["data", "id", "commit"]:
            ask_all({"do": step, "id": checkpoint, "rollback": rollback})

print("counted from", started["complete"], flush=True)
sys.stdin.read()
