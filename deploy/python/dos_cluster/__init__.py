"""Replicated state and checkpoints for the workers of a stream job.

Begin with `connect`. Every call that waits releases the GIL, ends at Ctrl-C, and takes
a `timeout` in seconds. Each has a twin for asyncio, whose name ends in `_async`, and
which ends when its task is cancelled. Long waits are logged to the logger `dos_cluster`.
"""

from ._chunk import Chunk
from ._errors import (
    Error,
    Fenced,
    FileChanged,
    NotPermitted,
    OutcomeUnknown,
    Released,
    Rewound,
    RolledBack,
    Timeout,
    Unavailable,
)
from ._native import Checkpoint, Cluster, Follower, Job, Journal, Worker, connect

__all__ = [
    "Checkpoint",
    "Chunk",
    "Cluster",
    "Error",
    "Fenced",
    "FileChanged",
    "Follower",
    "Job",
    "Journal",
    "NotPermitted",
    "OutcomeUnknown",
    "Released",
    "Rewound",
    "RolledBack",
    "Timeout",
    "Unavailable",
    "Worker",
    "connect",
]
