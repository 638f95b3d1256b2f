"""Copies each line of an output into SQLite once: python consumer.py JOURNAL FILE."""

import sqlite3
import sys

import dos_cluster

cluster, db = dos_cluster.connect(), sqlite3.connect(sys.argv[2])
db.execute("CREATE TABLE IF NOT EXISTS lines(position INTEGER PRIMARY KEY, line BLOB)")
db.execute("CREATE TABLE IF NOT EXISTS progress AS SELECT '0' AS cursor")
while start := db.execute("SELECT cursor FROM progress").fetchone():
    output = cluster.follow(sys.argv[1], *start)
    position, rest = output.position, b""
    try:
        for chunk in output:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                db.execute("INSERT INTO lines VALUES (?, ?)", [position, line])
                position += len(line) + 1
            if not rest:  # the rows and their cursor are one transaction
                db.execute("UPDATE progress SET cursor = ?", [output.cursor])
                db.commit()
    except dos_cluster.Rewound as back:
        db.execute("DELETE FROM lines WHERE position >= ?", [back.position])
        db.execute("UPDATE progress SET cursor = ?", [back.cursor]).connection.commit()
