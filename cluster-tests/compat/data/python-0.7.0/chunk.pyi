"""What a `Follower` yields."""

from typing import final

from ._native import Checkpoint


@final
class Chunk(bytes):
    """Confirmed bytes of a journal, and the checkpoint that covers them."""

    checkpoint: Checkpoint
