"""What a `Follower` yields."""

from ._native import Checkpoint


class Chunk(bytes):
    """Confirmed bytes of a journal, and the checkpoint that covers them."""

    checkpoint: Checkpoint
