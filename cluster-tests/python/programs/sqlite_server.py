"""sqlite_server.py DATABASE JOURNAL_MODE PORT: commits a row of 1 KiB for each byte that it gets, and then answers with that byte."""

import os
import select
import socket
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript(
    f"""PRAGMA journal_mode={sys.argv[2]}; PRAGMA synchronous=FULL;
    CREATE TABLE IF NOT EXISTS t(key TEXT UNIQUE, value TEXT)"""
)
listener = socket.create_server(("127.0.0.1", int(sys.argv[3])))
sockets = [listener]
print("listening", flush=True)
while True:
    for ready in select.select(sockets, [], [])[0]:
        if ready is listener:
            sockets.append(listener.accept()[0])
        elif request := ready.recv(1):
            row = os.urandom(16).hex(), os.urandom(512).hex()
            db.execute("INSERT INTO t VALUES (?, ?)", row)
            ready.send(request)
        else:
            sockets.remove(ready)
