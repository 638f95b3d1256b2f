"""Awaits calls of the Rust client in asyncio's event loop."""

import asyncio
from typing import Protocol
from weakref import WeakKeyDictionary

LOG_EVERY_S = 1.0


class Wakeups(Protocol):
    def fileno(self) -> int:
        """A descriptor that becomes readable when a call can make progress."""

    def take(self) -> list[int]:
        """Returns the keys of those calls, and passes the client's log on to `logging`."""


class Call(Protocol):
    def new_wakeups(self) -> Wakeups: ...

    def poll(self, wakeups: Wakeups, key: int) -> tuple[object] | None:
        """Makes progress without waiting. Returns the result once the call is done."""

    def close(self) -> None:
        """Cancels the call, unless it is done."""


class Waiters:
    """The calls that wait in one event loop. The loop knows them only while there are any."""

    def __init__(self, wakeups: Wakeups) -> None:
        self.wakeups = wakeups
        self.events: dict[int, asyncio.Event] = {}
        self.timer: asyncio.TimerHandle | None = None

    def add(self, loop: asyncio.AbstractEventLoop, key: int) -> asyncio.Event:
        if not self.events:
            loop.add_reader(self.wakeups.fileno(), self.wake)
            self.timer = loop.call_later(LOG_EVERY_S, self.tick, loop)
        return self.events.setdefault(key, asyncio.Event())

    def remove(self, loop: asyncio.AbstractEventLoop, key: int) -> None:
        if self.events.pop(key, None) and not self.events and self.timer:
            loop.remove_reader(self.wakeups.fileno())
            self.timer.cancel()
            self.timer = None

    def wake(self) -> None:
        for key in self.wakeups.take():
            if event := self.events.get(key):
                event.set()

    def tick(self, loop: asyncio.AbstractEventLoop) -> None:
        """The client's thread logs a long wait without waking a call."""
        self.timer = loop.call_later(LOG_EVERY_S, self.tick, loop)
        self.wake()


WAITERS = WeakKeyDictionary[asyncio.AbstractEventLoop, Waiters]()


async def finish(call: Call) -> object:
    # The call ends only within `poll`, so a cancellation never loses a result.
    loop, key = asyncio.get_running_loop(), id(call)
    if not (waiters := WAITERS.get(loop)):
        waiters = WAITERS[loop] = Waiters(call.new_wakeups())
    try:
        while (done := call.poll(waiters.wakeups, key)) is None:
            woken = waiters.add(loop, key)
            await woken.wait()
            woken.clear()
        return done[0]
    finally:
        waiters.remove(loop, key)
        call.close()
