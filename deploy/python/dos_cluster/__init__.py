"""Replicated state and checkpoints for the workers of a stream job.

Begin with `connect`. Every call that waits releases the GIL, ends at Ctrl-C, and takes
a `timeout` in seconds.
"""

from ._errors import (
    Error,
    Fenced,
    NotPermitted,
    OutcomeUnknown,
    RolledBack,
    Timeout,
    Unavailable,
)
from ._native import Checkpoint, Cluster, Job, Journal, Worker, connect

__all__ = [
    "Checkpoint",
    "Cluster",
    "Error",
    "Fenced",
    "Job",
    "Journal",
    "NotPermitted",
    "OutcomeUnknown",
    "RolledBack",
    "Timeout",
    "Unavailable",
    "Worker",
    "connect",
]
