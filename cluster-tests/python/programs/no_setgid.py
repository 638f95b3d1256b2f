"""Runs a command that gets EPERM for a `chmod` with the setgid bit, as under systemd's RestrictSUIDSGID."""

import ctypes
import os
import platform
import struct
import sys

LOAD, EQUALS, HAS_BIT, RETURN = 0x20, 0x15, 0x45, 0x06
# The number of each call, and which of its arguments is the mode.
CALLS = {"x86_64": [(90, 1), (91, 1), (268, 2)], "aarch64": [(52, 1), (53, 2)]}[
    platform.machine()
]

steps = []
for number, mode in CALLS:
    steps += [
        (LOAD, 0, 0, 0),
        (EQUALS, 0, 3, number),
        (LOAD, 0, 0, 16 + 8 * mode),
        (HAS_BIT, 0, 1, 0o2000),
        (RETURN, 0, 0, 0x50001),
    ]
steps.append((RETURN, 0, 0, 0x7FFF0000))
program = ctypes.create_string_buffer(
    b"".join(struct.pack("HBBI", *step) for step in steps)
)
PR_SET_SECCOMP, FILTER = 22, 2
if (
    ctypes.CDLL(None).prctl(
        PR_SET_SECCOMP, FILTER, struct.pack("HP", len(steps), ctypes.addressof(program))
    )
    != 0
):
    sys.exit("cannot install the filter")
os.execvp(sys.argv[1], sys.argv[1:])
