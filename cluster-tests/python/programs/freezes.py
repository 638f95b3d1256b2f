"""Programs that are hard to freeze. The first argument names one."""

import os
import signal
import socket
import sys
import threading
import time


def forks() -> None:
    """A second thread is nearly always inside a slow `fork`. The newest child stays."""
    memory = b"x" * (1 << 30)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    def fork() -> None:
        last = 0
        while memory:
            if not (child := os.fork()):
                time.sleep(1000)
            if last:
                os.kill(last, signal.SIGKILL)
            last = child

    threading.Thread(target=fork).start()
    print("forking", flush=True)


def answers(port: str) -> None:
    """Sends each client more than it has room for, and closes the connection."""
    server = socket.create_server(("127.0.0.1", int(port)))
    print("listening", flush=True)
    while True:
        with server.accept()[0] as client:
            client.sendall(b"x" * 5_000_000)
        open("sent", "w").close()


def reads(port: str) -> None:
    """Reads until the whole answer is on its way, and the rest after the end of its input."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    client.connect(("127.0.0.1", int(port)))
    got = 0
    while not os.path.exists("sent"):
        got += len(client.recv(16384))
        time.sleep(0.005)
    print("pausing", flush=True)
    sys.stdin.read()
    while got < 5_000_000 and (data := client.recv(65536)):
        got += len(data)
    print("got", got, flush=True)
    assert client.recv(1) == b""


globals()[sys.argv[1]](*sys.argv[2:])
