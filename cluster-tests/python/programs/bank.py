"""Moves money between the directories of three workers, and checks restored copies of them.

bank.py move SEED DIR...   runs until its input ends
bank.py check DIR...       prints the total and the number of entries
"""

import os
import random
import select
import sys
from pathlib import Path

OPENING_BALANCE = 1000


def move(seed: int, directories: list[str]) -> None:
    dice = random.Random(seed)
    ledgers = [
        os.open(f"{it}/ledger", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        for it in directories
    ]
    number = 0
    while not select.select([sys.stdin], [], [], dice.uniform(0, 0.03))[0]:
        amount = dice.randint(1, 99)
        for ledger, change in zip(
            dice.sample(ledgers, 2), [-amount, amount], strict=True
        ):
            os.write(ledger, f"{number} {change}\n".encode())
            os.fsync(ledger)
            number += 1
        if number == 40:
            print("moving", flush=True)


def check(directories: list[str]) -> None:
    lines = [
        line.split()
        for it in directories
        for line in Path(it, "ledger").read_text().splitlines()
    ]
    entries = sorted((int(number), int(change)) for number, change in lines)
    if [number for number, _ in entries] != list(range(len(entries))):
        sys.exit("these ledgers never existed together")

    # The last transfer may be debited, and not yet credited.
    settled = entries[: len(entries) // 2 * 2]
    print(
        OPENING_BALANCE * len(directories) + sum(change for _, change in settled),
        len(entries),
    )


if sys.argv[1] == "move":
    move(int(sys.argv[2]), sys.argv[3:])
else:
    check(sys.argv[2:])
