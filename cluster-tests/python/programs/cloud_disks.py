"""Simulates a cloud provider's volumes for `compare.py`.

Each volume is an ext4 on a loop device. The device's file is served through FUSE by a
process that delays its answers. Like a real volume, it needs no flush.
"""

import ctypes
import errno
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

VOLUME_BYTES = 16 << 30
BYTES_PER_SECOND, REQUESTS_PER_SECOND = 125e6, 3000
BURST_SECONDS = 0.1
REQUEST_BYTES_MAX = 256 << 10

# From Linux's fuse.h and prctl.h.
GETATTR, OPEN, READ, WRITE, STATFS, INIT = 3, 14, 15, 16, 17, 26
FORGET, INTERRUPT, BATCH_FORGET = 2, 36, 42
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 22
HEADER_BYTES, WRITE_DATA_AT = 40, 80
PR_SET_IO_FLUSHER = 57


class Quota:
    """A limit on a rate, which allows short bursts."""

    def __init__(self, per_second: float) -> None:
        self.per_second, self.free_at = per_second, 0.0

    def take(self, amount: int, now: float) -> float:
        """Returns the time at which the amount has been paid for."""
        self.free_at = max(self.free_at, now - BURST_SECONDS) + amount / self.per_second
        return max(self.free_at, now)


def describe(opcode: int) -> bytes | None:
    """The answer to a request that transfers no data, or None if it is not supported."""
    flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES
    pages = REQUEST_BYTES_MAX // 4096
    return {
        INIT: struct.pack(
            "IIIIHHIIH34x", 7, 31, 0, flags, 256, 256, REQUEST_BYTES_MAX, 1, pages
        ),
        OPEN: bytes(16),
        STATFS: struct.pack("40xIII28x", 4096, 255, 4096),
        GETATTR: struct.pack("Q8xQQ44xII20x", 86400, 1, VOLUME_BYTES, 0o100600, 1),
    }.get(opcode)


def serve(fuse: int, image: int, latency: float) -> None:
    """Answers until the file is unmounted."""

    def answer(unique: int, body: bytes | None) -> None:
        error, body = (-errno.ENOSYS, b"") if body is None else (0, body)
        os.writev(fuse, [struct.pack("IiQ", 16 + len(body), error, unique), body])

    # A disk shares no CPU time with its users, and must not wait for their dirty pages.
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0)
    bandwidth, iops = Quota(BYTES_PER_SECOND), Quota(REQUESTS_PER_SECOND)
    due: deque[tuple[float, int, bytes]] = deque()
    request = memoryview(bytearray(2 * REQUEST_BYTES_MAX))
    with suppress(OSError):
        while True:
            wait = due[0][0] - time.monotonic() if due else 1
            if wait <= 0:
                answer(*due.popleft()[1:])
                continue
            if not select.select([fuse], [], [], wait)[0]:
                continue

            os.readv(fuse, [request])
            opcode, unique = struct.unpack_from("4xIQ", request)
            if opcode not in (READ, WRITE):
                if opcode not in (FORGET, INTERRUPT, BATCH_FORGET):
                    answer(unique, describe(opcode))
                continue

            now = time.monotonic()
            offset, size = struct.unpack_from("8xQI", request, HEADER_BYTES)
            if opcode == READ:
                body = os.pread(image, size, offset)
            else:
                data = request[WRITE_DATA_AT:][:size]
                body = struct.pack("I4x", os.pwrite(image, data, offset))
            paid_at = max(bandwidth.take(size, now), iops.take(1, now))
            due.append((paid_at + latency, unique, body))


def run(line: str, *descriptors: int) -> str:
    return subprocess.check_output(line.split(), text=True, pass_fds=descriptors)


@contextmanager
def cloud_disk(path: Path, latency: float) -> Iterator[Path]:
    """Mounts a new volume at `path`."""
    image = path.with_suffix(".image")
    run(f"truncate --size {VOLUME_BYTES} {image}")
    run(f"mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 {image}")
    with ExitStack() as stack:
        # The FUSE mount hides the image from everybody but its server.
        with open("/dev/fuse", "r+b", 0) as fuse, open(image, "r+b", 0) as file:
            options = f"fd={fuse.fileno()},rootmode=100000,user_id=0,group_id=0"
            run(f"mount -i -t fuse -o {options} cloud {image}", fuse.fileno())
            server = multiprocessing.get_context("fork").Process(
                target=serve, args=(fuse.fileno(), file.fileno(), latency)
            )
            server.start()
        stack.callback(server.join)
        stack.callback(server.kill)
        stack.callback(run, f"umount --lazy {image}")

        device = run(f"losetup -f --show --direct-io=on --sector-size 4096 {image}")
        stack.callback(run, f"losetup --detach {device}")
        queue = Path("/sys/block", Path(device.strip()).name, "queue")
        limits = {"max_sectors_kb": REQUEST_BYTES_MAX >> 10, "nr_requests": 32}
        for name, value in limits.items():
            stack.callback((queue / name).write_text, (queue / name).read_text())
            (queue / name).write_text(str(value))

        path.mkdir()
        run(f"mount {device} {path}")
        stack.callback(run, f"umount --lazy {path}")
        yield path
