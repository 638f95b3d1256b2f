"""What a published port must carry: `streams.py serve [slowly]`, or `CASE HOST`."""

import hashlib
import signal
import socket
import socketserver
import ssl
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path


class Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        client = self.request
        verb = client.recv(1)
        if verb == b"h":  # Answers only after the end of the request.
            digest = hashlib.sha256()
            while part := client.recv(1 << 16):
                digest.update(part)
            client.sendall(digest.digest())
        elif verb == b"f":  # Floods.
            while True:
                client.sendall(bytes(1 << 20))
        elif verb == b"w":  # Writes, without a sync.
            Path("/srv/shop/f").write_text("written")
            client.sendall(b"w")
        elif verb == b"p":
            client.sendall(self.client_address[0].encode())
        elif verb == b"t":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain("tls.pem")
            client = context.wrap_socket(client, server_side=True)
        while verb in b"et" and (part := client.recv(1 << 16)):
            client.sendall(part)


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 1024

    def service_actions(self) -> None:
        # As in a busy program, new connections then wait in the kernel's queue.
        if "slowly" in sys.argv:
            time.sleep(0.05)


def connect(verb: bytes, port: int = 80) -> socket.socket:
    server = socket.create_connection((sys.argv[2], port), 60)
    server.sendall(verb)
    return server


def echoes(server: socket.socket) -> bool:
    server.sendall(b"x")
    return server.recv(1) == b"x"


def carries() -> None:
    stuck = [connect(b"f") for _ in range(20)]
    data = hashlib.shake_128().digest(20 << 20)
    server = connect(b"h")
    server.sendall(data)
    server.shutdown(socket.SHUT_WR)
    assert server.makefile("rb").read() == hashlib.sha256(data).digest()
    context = ssl.create_default_context(cafile="tls.pem")
    assert echoes(context.wrap_socket(connect(b"t"), server_hostname="shop"))
    many = [connect(b"e") for _ in range(600)]
    assert all(map(echoes, many)) and stuck[0].recv(1) == b"\0"


def gated() -> None:
    """The cluster is stopped until a line comes."""
    assert echoes(connect(b"e")), "nothing is pending"
    server = connect(b"w")
    server.settimeout(1)
    try:
        raise AssertionError(server.recv(1))
    except TimeoutError:
        assert connect(b"w", 81).recv(1) == b"w", "this port has no gate"
    print("held back", flush=True)
    server.settimeout(60)
    assert server.recv(1) == b"w"


def resets() -> None:
    """A connection that is cut does not end like a whole answer."""
    server = connect(b"e")
    assert echoes(server)
    print("connected", flush=True)
    with suppress(ConnectionResetError):
        raise AssertionError(server.recv(1))


def moves() -> None:
    """A connection to a holder that is lost is reset, and a new one waits for its successor."""
    resets()
    assert echoes(connect(b"e"))


def churns() -> None:
    """Many short connections, each of which the client closes first."""
    for _ in range(1500):
        with connect(b"e") as server:
            server.settimeout(20)
            assert echoes(server)


def hammers() -> None:
    """Each new connection is answered, until the input ends."""
    reading = threading.Thread(target=sys.stdin.read)
    reading.start()
    print("hammering", flush=True)
    while reading.is_alive():
        with connect(b"e") as server:
            assert echoes(server)


if sys.argv[1] == "serve":
    with Server(("127.0.0.1", 3000), Handler) as listener:
        # It stops in order: it answers those that it has accepted.
        def stop(*_: object) -> None:
            threading.Thread(target=listener.shutdown).start()

        signal.signal(signal.SIGTERM, stop)
        listener.serve_forever(0.01)
else:
    globals()[sys.argv[1]]()
