"""Waits for a condition."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(what: str, condition: Callable[[], T | None], within: float = 150, longest_pause: float = 0.25) -> T:
    """Returns the first result that is true. The pauses grow, so that short waits end promptly."""
    began = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - began
        if waited > within:
            raise TimeoutError(f"not within {within} s: {what}")
        time.sleep(min(0.01 + waited / 5, longest_pause))
    return result
