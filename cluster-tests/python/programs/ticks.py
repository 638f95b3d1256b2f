"""Two processes append their host's name to the shared file `ticks`, while the main thread of each syncs a file in the mount."""

import os
import socket
import threading
import time

ticks = os.open("ticks", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
role = "child" if os.fork() == 0 else "parent"
os.write(1, f"{role} {os.getpid()}\n".encode())


def tick() -> None:
    """Each tick is a new thread."""
    os.write(ticks, f"{socket.gethostname()}\n".encode())
    time.sleep(0.005)
    threading.Thread(target=tick, daemon=True).start()


tick()
file = os.open("/srv/shop/log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
while True:
    os.write(file, b"x")
    os.fsync(file)
    time.sleep(0.05)
