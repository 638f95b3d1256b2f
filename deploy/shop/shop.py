"""An example web application. It has no logins, and knows nothing of dos-cluster.

    GET /                         the shop's name
    GET, POST, DELETE /orders     list the orders, add one, or delete all (SQLite)
    GET, PUT /uploads/NAME        fetch or store a file

It listens on port 3000, and keeps its files in the working directory.
"""

import os
import re
import signal
import sqlite3
import uuid
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

BODY_BYTES_MAX = 10 << 20
UPLOAD = re.compile(r"/uploads/\w[\w.-]{0,99}")


def query(statement: str, *values: str) -> list[str]:
    with closing(sqlite3.connect("shop.db", timeout=60)) as database, database:
        return [row[0] for row in database.execute(statement, values)]


def route(method: str, path: str, body: bytes) -> tuple[int, bytes]:
    file = Path(path[1:])
    match method, path:
        case "GET", "/":
            return 200, os.environb.get(b"SHOP_NAME", b"The shop") + b"\n"
        case "GET", "/orders":
            items = query("SELECT item FROM orders") or ["no orders"]
            return 200, "".join(f"{item}\n" for item in items).encode()
        case "POST", "/orders":
            query("INSERT INTO orders VALUES (?)", body.decode(errors="replace"))
            return 200, b"ordered\n"
        case "DELETE", "/orders":
            query("DELETE FROM orders")
            return 200, b"deleted\n"
        case "GET", _ if UPLOAD.fullmatch(path) and file.exists():
            return 200, file.read_bytes()
        case "PUT", _ if UPLOAD.fullmatch(path):
            partial = file.with_name(f".{uuid.uuid4()}")
            partial.write_bytes(body)
            partial.replace(file)
            return 200, b"uploaded\n"
    return 404, b"not found\n"


class Handler(BaseHTTPRequestHandler):
    timeout = 5

    def respond(self) -> None:
        length = self.headers.get("Content-Length", "0")
        if "Transfer-Encoding" in self.headers or not length.isdecimal():
            return self.send_error(411)
        if int(length) > BODY_BYTES_MAX:
            return self.send_error(413)
        request = self.rfile.read(int(length))
        if len(request) < int(length):
            return self.send_error(400)

        status, body = route(self.command, self.path, request)
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = respond


Path("uploads").mkdir(exist_ok=True)
query("CREATE TABLE IF NOT EXISTS orders(item TEXT)")
with ThreadingHTTPServer(("127.0.0.1", 3000), Handler) as server:
    # A switchover sends SIGTERM. The shop then finishes its open requests, and exits.
    server.daemon_threads = False
    signal.signal(signal.SIGTERM, lambda *_: Thread(target=server.shutdown).start())
    server.serve_forever(poll_interval=0.05)
