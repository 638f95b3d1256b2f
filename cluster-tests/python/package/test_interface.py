"""Consumers, asyncio, buffers and wrong arguments."""

import asyncio
import io
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import dos_cluster as dos
import numpy as np
from harness.waits import wait_until
from servers import WithServers


def yields(follower: dos.Follower) -> bool:
    """Whether a chunk comes within the follower's timeout."""
    try:
        return bool(next(follower))
    except dos.Timeout:
        return False


class Interface(WithServers):
    def pair(self) -> tuple[dos.Worker, dos.Worker]:
        self.job = self.cluster.job(self.name, ["a", "b"])
        a, b = (self.job.resume(it, self.top / it) for it in "ab")
        self.addCleanup(a.close)
        self.addCleanup(b.close)
        return a, b

    def test_a_journal_that_is_not_closed_keeps_its_appends(self) -> None:
        name = f"{self.name}/w/log"
        for _ in range(5):
            self.cluster.open_journal(name).append(b"line\n")
        self.assertEqual(self.cluster.read(name), b"line\n" * 5)

    def test_a_consumer_never_joins_two_runs(self) -> None:
        (a, b), outside, out = (
            self.pair(),
            dos.connect(timeout=60),
            f"{self.name}/a/out",
        )
        follower = outside.follow(out, timeout=60)
        a.open_journal("out").append(b"pay ann 10\n")
        a.checkpoint()
        self.assertEqual(outside.read(out, confirmed=True), b"")
        b.checkpoint()
        self.job.add_savepoint("ann")
        a.open_journal("out").append(b"pay bob 2\n")
        a.checkpoint()

        self.assertEqual(next(follower), b"pay ann 10\n")
        self.assertRaises(dos.Timeout, next, outside.follow(out, 11, timeout=0.2))
        self.assertEqual(outside.read(out, confirmed=False), b"pay ann 10\npay bob 2\n")
        a.close()
        b.close()

        a, b = self.pair()
        self.assertRaises(dos.RolledBack, outside.read, out, 21)
        a.open_journal("out").append(b"pay carol 300\n")
        a.checkpoint()
        b.checkpoint()
        for start in (21, 21, 20):
            self.assertRaises(dos.RolledBack, outside.read, out, start)
        self.assertEqual(outside.read(out, 11), b"pay carol 300\n")
        self.assertEqual((next(follower), follower.position), (b"pay carol 300\n", 25))

        # A rewind discards confirmed bytes too.
        late = dos.connect(timeout=60)
        self.assertEqual(late.read(out, 25, confirmed=True), b"")
        self.job.rewind("ann")
        self.assertRaises(dos.RolledBack, next, follower)
        self.assertRaises(dos.RolledBack, late.read, out, 25)

    def test_a_resume_does_not_hide_a_rollback_from_a_reader_beside_it(self) -> None:
        out = f"{self.name}/w/out"
        with self.resume() as worker, worker.open_journal("out") as journal:
            journal.append(b"old")
        self.assertRaisesRegex(dos.Error, "library", self.cluster.open_journal, out)
        self.assertEqual(self.cluster.read(out), b"old")
        with self.resume().open_journal("out") as journal:
            journal.append(b"another")
        self.assertRaises(dos.RolledBack, self.cluster.read, out, 3)

    def test_a_consumer_gets_the_rest_of_a_removed_journal_and_then_an_error(
        self,
    ) -> None:
        worker = self.resume()
        for name in ("old", "new"):
            worker.open_journal(name).append(b"last")
        worker.checkpoint()
        worker.remove_journal("old")
        worker.checkpoint()

        for name, why in (("old", "worker has removed"), ("new", "job was removed")):
            follower = self.cluster.follow(f"{self.name}/w/{name}", 1, timeout=0)
            arrives = partial(wait_until, "a record arrives", partial(yields, follower))
            arrives()
            self.assertEqual(follower.position, 4)
            self.assertRaisesRegex(dos.Error, why, arrives)
            if name == "old":
                self.servers.dos(f"job rm {self.name} --yes")

    def test_coroutines_share_one_thread_and_can_be_cancelled(self) -> None:
        job = self.cluster.job(self.name, ["a", "b"])
        follower = self.cluster.follow(f"{self.name}/a/out")

        async def main() -> None:
            early = asyncio.ensure_future(anext(follower))
            async with (
                await job.resume_async("a", self.top / "a") as a,
                await job.resume_async("b", self.top / "b") as b,
            ):
                out = await a.open_journal_async("out")
                self.assertEqual(
                    await out.sync_async(await out.append_async(b"one")), 3
                )
                first = await a.checkpoint_async()
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(job.wait_async(first), 0.1)

                waits = asyncio.gather(*(job.wait_async(first) for _ in range(40)))
                self.assertEqual(await b.checkpoint_async(), first)
                self.assertEqual((await waits, await early), ([None] * 40, b"one"))

                # Wherever a checkpoint is cancelled, it uses up no number.
                for number in range(2, 22):
                    (a.directory / "state").write_bytes(bytes([number]) * 100_000)
                    attempt = asyncio.ensure_future(a.checkpoint_async())
                    await asyncio.wait([attempt], timeout=number / 2000)
                    attempt.cancel()
                    await asyncio.wait([attempt])
                    made = (
                        await a.checkpoint_async()
                        if attempt.cancelled()
                        else attempt.result()
                    )
                    self.assertEqual(made.number, number)

                pending = asyncio.ensure_future(a.checkpoint_async())
                await asyncio.sleep(0)
                self.assertRaisesRegex(
                    dos.Error, "cannot change", a.write, "state", b""
                )
                self.assertRaisesRegex(dos.Error, "cannot change", out.append, b"two")
                await pending
                async with out:
                    await out.append_async(b"two")
                self.assertEqual(
                    await self.cluster.read_async(f"{self.name}/a/out"), b"onetwo"
                )

                await job.add_savepoint_async("one")
                await job.rewind_async("one")
                with self.assertRaises(dos.RolledBack):
                    await a.check_async()

        asyncio.run(main())

    def test_thousands_of_coroutines_share_a_descriptor_and_a_wait_is_logged(
        self,
    ) -> None:
        records = [b"%d;" % n + bytes(10_000) for n in range(3000)]

        async def main() -> None:
            async with await self.job.resume_async("w", self.top / "w") as worker:
                out, before = (
                    await worker.open_journal_async("out"),
                    len(os.listdir("/dev/fd")),
                )
                appends = asyncio.gather(*map(out.append_async, records))
                await asyncio.sleep(0)
                self.assertLess(len(os.listdir("/dev/fd")), before + 10)
                await appends
                await worker.checkpoint_async()

            waiting = asyncio.ensure_future(
                anext(self.cluster.follow(f"{self.name}/w/uot"))
            )
            with self.assertLogs("dos_cluster") as logged:
                says = partial(
                    wait_until, "a warning", lambda: "w/uot" in str(logged.output)
                )
                await asyncio.to_thread(says)
            waiting.cancel()

        asyncio.run(main())
        self.assertEqual(self.cluster.read(f"{self.name}/w/out"), b"".join(records))

    def test_ctrl_c_ends_an_asyncio_consumer(self) -> None:
        program = """import asyncio, dos_cluster, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
async def main():
    asyncio.get_running_loop().call_soon(lambda: print(flush=True))
    async for chunk in dos_cluster.connect().follow("quiet/w/out"): pass
try: asyncio.run(main())
except KeyboardInterrupt: print("interrupted")"""
        consumer = self.servers.start(sys.executable, "-c", program)
        assert consumer.stdout
        consumer.stdout.readline()
        consumer.send_signal(signal.SIGINT)
        self.assertEqual(consumer.communicate(timeout=60)[0], "interrupted\n")

    def test_any_buffer_is_taken(self) -> None:
        worker, array = self.resume(), np.arange(12, dtype=np.float32).reshape(3, 4)
        buffers: list[Any] = [
            io.BytesIO(b"abc").getbuffer(),
            array,
            array.T,
            array[:0],
            np.zeros(2, [("One", "i4")]),
        ]
        for data in buffers:
            worker.write(Path("state"), data)
            self.assertEqual(worker.read("state"), data.tobytes())
        self.assertEqual(worker.open_journal("out").append(array), 48)

    def test_errors_name_the_argument(self) -> None:
        # Without their types, the type checker lets the calls pass.
        cluster: Any = self.cluster
        job: Any = self.job
        worker: Any = self.resume()
        mistakes: list[tuple[str, Callable[[], object]]] = [
            ("workers", lambda: cluster.job("j", "w1")),
            (r"workers\[1\]", lambda: cluster.job("j", ["w1", 2])),
            ("name", lambda: cluster.job("a/b", ["w1"])),
            ("start", lambda: cluster.read("j/w/out", dos.Checkpoint(0, 1))),
            ("journal", lambda: cluster.follow("out")),
            ("exclude", lambda: job.resume("w", "x", exclude="*.tmp")),
            ("directory", lambda: job.resume("w", None)),
            ("checkpoint", lambda: job.wait(1)),
            ("timeout", lambda: worker.check(timeout="1s")),
            ("offset", lambda: worker.write_at("f", -1, b"")),
            ("data", lambda: worker.write("f", "text")),
            ("data", lambda: worker.write("f", np.array([object()]))),
        ]
        for name, mistake in mistakes:
            self.assertRaisesRegex(
                (TypeError, ValueError, OverflowError), f"^`{name}`", mistake
            )
