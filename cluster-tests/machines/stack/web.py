"""The shop as a container. An order is a row in the container `db`, and an upload that is never synced."""

import signal
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

UPLOADS = Path("/uploads")


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        order = self.path[1:]
        if self.query("INSERT INTO orders VALUES (:'order')", order) is not None:
            (UPLOADS / order).write_text(order)
            self.answer([order])

    def do_GET(self) -> None:
        """`/rows` and `/uploads` list each half of the orders, and `/` those that are whole."""
        if (rows := self.query("SELECT id FROM orders")) is not None:
            uploads = [it.read_text() for it in UPLOADS.iterdir()] if self.path != "/up" else []
            self.answer({"/rows": rows, "/uploads": uploads}.get(self.path, ["ok", *set(rows) & set(uploads)]))

    def query(self, statement: str, order: str = "") -> list[str] | None:
        """Answers the client itself if the database fails."""
        command = ["psql", "-At", "-h", "db", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "-v", f"order={order}"]
        ended = subprocess.run(command, input=statement, capture_output=True, text=True, check=False)
        if ended.returncode:
            self.send_error(503, explain=ended.stderr)
            return None
        return ended.stdout.split()

    def answer(self, words: list[str]) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join(words).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
ThreadingHTTPServer(("", 3000), Handler).serve_forever()
