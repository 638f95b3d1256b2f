"""Three hosts with a delay between them, for `compare.py`. Not every kernel has netem, so a process holds their packets back."""

import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
SUBNET = "198.51.100"


@dataclass(frozen=True)
class Host:
    address: str
    enter: str = ""
    """The words before a command that is to run there."""


NEAR = [Host("127.0.0.1")] * 3


def delay_packets(devices: list[int], seconds: float) -> None:
    # Otherwise the load would add to the distance.
    with suppress(PermissionError):
        os.nice(-20)
    held: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait = held[0][0] - time.monotonic() if held else 1
        if wait <= 0:
            os.write(*held.popleft()[1:])
            continue
        for device in select.select(devices, [], [], wait)[0]:
            packet = os.read(device, 1 << 16)
            version, host = packet[0] >> 4, packet[19]
            if version == 4 and 1 <= host <= len(devices):
                held.append((time.monotonic() + seconds, devices[host - 1], packet))


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


@contextmanager
def distant(round_trip: float) -> Iterator[list[Host]]:
    with ExitStack() as stack:
        hosts, devices = [], []
        for number in (1, 2, 3):
            name, address = f"host{number}", f"{SUBNET}.{number}"
            ip(f"netns add {name}")
            stack.callback(ip, f"netns delete {name}")
            device = stack.enter_context(open("/dev/net/tun", "r+b", buffering=0))
            request = struct.pack("16sH", b"line", IFF_TUN | IFF_NO_PI)
            fcntl.ioctl(device, TUNSETIFF, request.ljust(40, b"\0"))
            ip(f"link set line netns {name}")
            ip(f"-n {name} link set lo up")
            ip(f"-n {name} link set line up mtu 60000 txqueuelen 4096")
            ip(f"-n {name} address add {address}/24 dev line")
            hosts.append(Host(address, f"nsenter --net=/run/netns/{name}"))
            devices.append(device.fileno())
        line = multiprocessing.get_context("fork").Process(
            target=delay_packets, args=(devices, round_trip / 2)
        )
        line.start()
        stack.callback(line.join)
        stack.callback(line.kill)
        yield hosts
