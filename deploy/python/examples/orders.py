import sqlite3
import sys
from contextlib import closing, suppress

import dos_cluster

name, directory = sys.argv[1:]  # python orders.py w1|w2 DIRECTORY
job = dos_cluster.connect().job("orders", workers=["w1", "w2"])
while True:
    with (
        suppress(dos_cluster.RolledBack),  # the other worker has restarted: resume too
        job.resume(name, directory) as worker,  # fences, and restores the recovery line
        closing(sqlite3.connect(worker.directory / "state.db")) as db,
    ):
        db.execute("CREATE TABLE IF NOT EXISTS orders(amount)")
        for amount in range(worker.last_checkpoint.number, 100):
            db.execute("INSERT INTO orders VALUES (?)", [amount])
            db.commit()
            job.wait(worker.checkpoint())  # the directory is durable, for every worker
        print(*db.execute("SELECT sum(amount) FROM orders").fetchone())  # 4950
        break
