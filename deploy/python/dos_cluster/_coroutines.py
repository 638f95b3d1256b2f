"""Awaits a call of the Rust client in asyncio's event loop."""

import asyncio
from typing import Protocol


class Call(Protocol):
    def poll(self) -> tuple[object] | None:
        """Makes progress without waiting. Returns the result once the call is done."""

    def fileno(self) -> int:
        """A descriptor that becomes readable when `poll` can make progress."""

    def close(self) -> None:
        """Cancels the call, unless it is done."""


async def finish(call: Call) -> object:
    # The call ends only within `poll`, so a cancellation never loses a result.
    loop, woken, descriptor = asyncio.get_running_loop(), asyncio.Event(), call.fileno()
    loop.add_reader(descriptor, woken.set)
    try:
        while (done := call.poll()) is None:
            await woken.wait()
            woken.clear()
        return done[0]
    finally:
        loop.remove_reader(descriptor)
        call.close()
