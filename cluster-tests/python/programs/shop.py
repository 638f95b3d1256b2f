"""An HTTP program on SQLite with `synchronous=NORMAL`: shop.py DATABASE.

| `POST /ID` | stores the id |
| `GET /` | all ids, after the result of the integrity check |
| `GET /up` | 200, unless the file `/srv/broken` exists; writes a row if `/srv/writes` does |
"""

import os
import socket
import sqlite3
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

db = sqlite3.connect(sys.argv[1], isolation_level=None, check_same_thread=False)
db.executescript(
    """PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA wal_autocheckpoint=20000;
    CREATE TABLE IF NOT EXISTS t(id TEXT PRIMARY KEY)"""
)
lock = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def answer(self, text: str, status: int = 200) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def do_POST(self) -> None:
        with lock:
            db.execute("INSERT INTO t VALUES (?)", (self.path[1:],))
        self.answer(socket.gethostname())

    def do_GET(self) -> None:
        if self.path == "/up":
            if os.path.exists("/srv/writes"):
                with open(sys.argv[1] + ".up", "w") as file:
                    file.write("up")
                    file.flush()
                    os.fsync(file)
            is_broken = os.path.exists("/srv/broken")
            return self.answer(socket.gethostname(), 500 if is_broken else 200)
        with lock:
            rows = db.execute("PRAGMA integrity_check").fetchall()
            rows += db.execute("SELECT id FROM t").fetchall()
        self.answer("\n".join(row[0] for row in rows))

    def log_message(self, format: str, *args: object) -> None:
        pass


ThreadingHTTPServer.request_queue_size = 1024
ThreadingHTTPServer(("127.0.0.1", 3000), Handler).serve_forever()
