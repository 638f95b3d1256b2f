"""SQLite with a write-ahead log and `synchronous=FULL`."""

import itertools
import sqlite3

from witness import DIR, log, value, verify

db = sqlite3.connect(DIR / "shop.db", isolation_level=None)
db.executescript(
    """PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=50;
    CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY, v UNIQUE)"""
)
assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
rows = db.execute("SELECT n, v FROM t ORDER BY n").fetchall()
assert rows == [(n, value(n)) for n in range(1, len(rows) + 1)]
verify(len(rows))
for number in itertools.count(len(rows) + 1):
    db.execute("INSERT INTO t VALUES (?, ?)", (number, value(number)))
    log("ack", number)
