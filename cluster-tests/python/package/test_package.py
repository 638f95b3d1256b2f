"""The installed package, against real servers."""

import json
import os
import pickle
import random
import shutil
import signal
import subprocess
import sys
import threading
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import dos_cluster as dos
from harness.waits import wait_until
from servers import EXAMPLES, PROGRAM, Servers


class Package(unittest.TestCase):
    def setUp(self) -> None:
        self.servers = Servers()
        self.addCleanup(self.servers.close)
        self.servers.form()
        self.top, self.cluster = self.servers.top, dos.connect(timeout=60)
        self.job = self.cluster.job("orders", ["a", "b"])

    def resume(self, name: str, directory: str = "") -> dos.Worker:
        worker = self.job.resume(name, self.top / (directory or name))
        self.addCleanup(worker.close)
        return worker

    def test_the_word_count_survives_the_loss_of_a_worker_with_the_leader(self) -> None:
        words = [f"word{n}" for n in random.Random(1).choices(range(300), k=20_050)]
        (self.top / "text").write_text(" ".join(words))
        self.servers.dos("certs issue --role writer --job words --out words.pem")
        line = [
            "env",
            "DOS_CLUSTER_IDENTITY=words.pem",
            sys.executable,
            f"{EXAMPLES}/wordcount.py",
        ]
        first, second = (
            self.servers.start(*line, it, "text", it) for it in ("w1", "w2")
        )
        wait_until("w2 has a state", (self.top / "w2/state").exists)
        self.cluster.job("words", []).wait(dos.Checkpoint(0, 10), timeout=60)

        second.send_signal(signal.SIGSTOP)
        self.servers.nodes[self.servers.leader()].kill()
        second.kill()
        self.assertEqual(
            second.communicate()[0], "", "it had finished before the fault"
        )
        shutil.rmtree(self.top / "w2")
        second = self.servers.start(*line, "w2", "text", "elsewhere")

        counts = [json.loads(it.communicate(timeout=200)[0]) for it in (first, second)]
        self.assertEqual(counts[0] | counts[1], Counter(words))

        self.assertEqual(
            sorted(self.servers.journals("words/w1")), ["outbox", "w1.journal"]
        )

        self.servers.dos("job bookmark words rescale")
        line = [sys.executable, f"{EXAMPLES}/rescale.py"]
        three = [
            self.servers.start(*line, it, f"new-{it}") for it in ("w1", "w2", "w3")
        ]
        shares = [json.loads(it.communicate(timeout=200)[0]) for it in three]
        self.assertEqual(shares[0] | shares[1] | shares[2], Counter(words))
        self.assertEqual(sum(map(len, shares)), len(set(words)))

    def test_the_word_count_in_rust_survives_kills_and_a_deploy(self) -> None:
        words = [f"word{n}" for n in random.Random(2).choices(range(300), k=30_050)]
        (self.top / "text").write_text(" ".join(words))
        program, dice = os.environ["DOS_TEST_WORDCOUNT"], random.Random(2)
        workers = {
            it: self.servers.start(program, it, "text", it) for it in ("w1", "w2")
        }

        def replace(name: str) -> None:
            workers[name].kill()
            self.assertEqual(workers[name].wait(), -9, "it had ended before the fault")
            if dice.random() < 0.5:
                shutil.rmtree(self.top / name)
            workers[name] = self.servers.start(program, name, "text", name)

        for number in range(10, 130, 20):
            self.await_words(number)
            for name in dice.sample(sorted(workers), dice.randint(1, 2)):
                replace(name)

        # The manual's deploy of a new version.
        self.await_words(140)
        self.servers.dos("job stop words")
        self.servers.dos("job bookmark words before-v2")
        for name in ("w1", "w2"):
            replace(name)
        self.servers.dos("job start words")

        counts = [json.loads(it.communicate(timeout=200)[0]) for it in workers.values()]
        self.assertEqual(counts[0] | counts[1], Counter(words))

    @unittest.skipUnless(os.access("/dev/fuse", os.W_OK), "needs FUSE")
    def test_a_standby_restarts_a_worker_on_another_machine(self) -> None:
        words = [f"word{n}" for n in random.Random(3).choices(range(300), k=20_050)]
        (self.top / "text").write_text(" ".join(words))
        count = [sys.executable, f"{EXAMPLES}/wordcount.py"]

        def host(name: str) -> "subprocess.Popen[str]":
            run = f"{PROGRAM} run words-hosts/w1 --dir lease-{name} --standby --lease 3s --"
            machine = "unshare --mount --pid --fork --kill-child --mount-proc"
            return self.servers.start(
                *f"{machine} {run}".split(), *count, "w1", "text", name
            )

        first = host("a")
        peer = self.servers.start(*count, "w2", "text", "w2")
        self.await_words(10)
        peer.send_signal(signal.SIGSTOP)
        second = host("b")
        wait_until(
            "b waits",
            lambda: json.loads(self.servers.dos("worker show words-hosts/w1 -o json"))[
                "standbys"
            ],
        )
        first.kill()
        peer.send_signal(signal.SIGCONT)

        assert second.stdout
        theirs = json.loads(peer.communicate(timeout=200)[0])
        self.assertEqual(json.loads(second.stdout.readline()) | theirs, Counter(words))

    def await_words(self, number: int) -> None:
        def is_reached() -> bool:
            jobs = json.loads(self.servers.dos("job list -o json"))["jobs"]
            lines = [it["line"] for it in jobs if it["job"] == "words" and it["line"]]
            return any(int(it.split(":")[1]) >= number for it in lines)

        wait_until(
            f"the word count has checkpoint {number}", is_reached, longest_pause=0.02
        )

    def test_a_stopped_job_fences_its_workers_and_a_resume_says_why_it_waits(
        self,
    ) -> None:
        a, b = self.resume("a"), self.resume("b")
        a.write("state", b"1")
        a.checkpoint()
        b.checkpoint()
        self.job.add_savepoint("good")
        unconfirmed = a.checkpoint()

        self.servers.dos("job stop orders")
        self.assertRaises(dos.RolledBack, b.checkpoint)
        self.assertRaises(dos.RolledBack, self.job.wait, unconfirmed)
        a.close()
        with self.assertLogs("dos_cluster") as logged:
            self.assertRaises(
                dos.OutcomeUnknown, self.job.resume, "a", self.top / "a", timeout=2
            )
        self.assertRegex(logged.output[0], "stopped by .*job start orders")

        line = [PROGRAM, "job", "rewind", "orders", "--at", "good", "--yes"]
        said = subprocess.run(line, capture_output=True, text=True, check=True).stderr
        self.assertNotIn("restore", said)
        self.assertIn("job start orders", said)
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(self.resume, "a")
            self.servers.dos("job start orders")
            self.assertEqual(waiting.result().read("state"), b"1")

    def test_the_example_of_the_readme_survives_a_lost_directory(self) -> None:
        line = [sys.executable, f"{EXAMPLES}/orders.py"]
        first, second = (self.servers.start(*line, it, it) for it in ("w1", "w2"))
        wait_until("w2 has a database", (self.top / "w2/state.db").exists)
        self.job.wait(dos.Checkpoint(0, 5), timeout=60)

        second.kill()
        self.assertEqual(
            second.communicate()[0], "", "it had finished before the fault"
        )
        shutil.rmtree(self.top / "w2")
        for it in (first, self.servers.start(*line, "w2", "w2")):
            self.assertEqual(it.communicate(timeout=200)[0], "4950\n")

    def test_a_restart_rolls_the_peer_back_and_fences_the_old_process(self) -> None:
        a, b = self.resume("a"), self.resume("b")
        log = a.open_journal("log")
        a.write("state", b"kept")
        log.append(b"kept")
        first = a.checkpoint()

        def names_the_peer() -> bool:
            with self.assertRaises(dos.Timeout) as raised:
                self.job.wait(first, timeout=0.1)
            return str(raised.exception).endswith("these workers lack it: b")

        wait_until("the timeout names the late worker", names_the_peer)
        self.job.wait(b.checkpoint())
        a.write("state", b"discarded")
        log.append(b", discarded")
        second = a.checkpoint()

        new = self.resume("b", "new")
        new.publish_addresses({"data": "new:1"})
        self.assertRaises(dos.RolledBack, self.job.wait, second)
        self.assertRaises(dos.RolledBack, a.checkpoint)
        self.assertRaises(dos.Fenced, b.checkpoint)
        self.assertRaises(dos.Fenced, b.publish_addresses, {"data": "old:1"})
        self.assertEqual(self.job.addresses(), {"b": {"data": "new:1"}})

        a.close()
        a = self.resume("a")
        self.assertEqual((a.last_checkpoint, a.read("state")), (first, b"kept"))
        self.assertEqual(self.cluster.read("orders/a/log"), b"kept")
        self.assertEqual({a.checkpoint(), new.checkpoint()}, {dos.Checkpoint(1, 2)})

    def test_workers_that_crash_at_random_count_each_batch_once(self) -> None:
        job, finished = self.cluster.job("sums", list("abc")), 40

        def work(name: str) -> bytes:
            crashes = random.Random(name)
            while True:
                with (
                    suppress(dos.RolledBack, EOFError),
                    job.resume(name, self.top / name) as worker,
                ):
                    for n in range(worker.last_checkpoint.number, finished):
                        worker.write("batches", worker.read("batches") + bytes([n]))
                        checkpoint = worker.checkpoint()
                        if crashes.random() < 0.15:
                            raise EOFError
                        job.wait(checkpoint, timeout=60)
                    return worker.read("batches")

        with ThreadPoolExecutor() as pool:
            self.assertEqual(set(pool.map(work, "abc")), {bytes(range(finished))})

    def test_savepoints_and_raw_journals(self) -> None:
        self.job = self.cluster.job("one", ["a"])
        with self.resume("a") as a:
            a.write_at("state", 2, b"old")
            saved = a.checkpoint()
            self.job.add_savepoint("before")
            a.remove("state")
            a.checkpoint()
            self.job.rewind("before")
            self.assertRaises(dos.RolledBack, a.check)
        self.assertEqual(self.resume("a").read("state"), b"\0\0old")
        self.assertEqual(
            self.job.savepoints(), {"before": pickle.loads(pickle.dumps(saved))}
        )
        self.job.remove_savepoint("before")
        self.assertEqual(self.job.savepoints(), {})

        data, old = os.urandom(9 << 20), self.cluster.open_journal("raw/w/log")
        with self.cluster.open_journal("raw/w/log") as journal:
            journal.append(data)
        self.assertRaises(dos.Fenced, lambda: old.sync(old.append(b"late")))
        self.assertEqual(self.cluster.read("raw/w/log"), data)
        self.assertEqual(self.cluster.read("raw/w/log", 5, size=3), data[5:8])

    def test_a_replaced_process_is_not_told_to_resume(self) -> None:
        a = self.resume("a")
        unconfirmed = a.checkpoint()
        self.cluster.job("orders", ["a", "b"]).resume("a", self.top / "new")
        self.assertRaises(dos.Fenced, self.job.wait, unconfirmed)

    def test_a_call_in_a_signal_handler_does_not_hang(self) -> None:
        a = self.resume("a")
        unconfirmed = a.checkpoint()
        usual = signal.signal(signal.SIGALRM, lambda *_: a.checkpoint())
        self.addCleanup(signal.signal, signal.SIGALRM, usual)
        signal.alarm(1)
        self.assertRaisesRegex(dos.Error, "handler", self.job.wait, unconfirmed)

    def test_mistakes_fence_nobody_and_replace_no_files(self) -> None:
        a = self.resume("a")
        a.write("state", b"kept")
        a.open_journal("log")
        self.assertRaises(dos.Error, self.resume, "a")
        self.assertRaises(dos.Error, self.resume, "a", "certs")
        self.assertRaises(dos.Error, self.resume, "c")
        for workers in ("a", "abc"):
            other = self.cluster.job("orders", list(workers))
            self.assertRaisesRegex(
                dos.Error, "are a, b", other.resume, "a", self.top / "x"
            )
        for path in ("../out", "/etc/out", "log", "", "a\0b"):
            self.assertRaises(ValueError, a.write, path, b"")
        for timeout in (-1, float("nan")):
            self.assertRaises(ValueError, a.checkpoint, timeout=timeout)
        self.assertRaises(ValueError, a.open_journal, "state")
        self.assertRaises(ValueError, a.write_at, "state", 2**64 - 1, b"xx")
        self.assertRaises(ValueError, dos.connect, [])
        self.assertEqual(a.checkpoint(timeout=float("inf")), dos.Checkpoint(0, 1))

        self.servers.dos("certs issue --role viewer --out viewer.pem")
        viewer = dos.connect(identity=self.top / "viewer.pem")
        self.assertRaises(dos.NotPermitted, viewer.open_journal, "raw/w/log")

        a.close()
        self.servers.dos("job rm orders --now --yes")
        self.assertRaisesRegex(dos.Error, "move the directory", self.resume, "a")
        self.assertEqual((self.top / "a/state").read_bytes(), b"kept")

    def test_an_outage_a_signal_and_a_fork_end_a_call(self) -> None:
        a = self.resume("a")
        if (child := os.fork()) == 0:
            try:
                self.assertRaisesRegex(dos.Error, "forked", a.checkpoint)
                self.assertRaisesRegex(dos.Error, "forked", dos.connect)
                a.close()
                os._exit(0)
            finally:
                os._exit(1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)

        # The timer's thread can run only if the wait has released the GIL.
        checkpoint = a.checkpoint()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with self.assertRaises(KeyboardInterrupt):
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
            self.job.wait(checkpoint)

        for node in self.servers.nodes.values():
            node.kill()
            node.wait()
        a.write("state", b"during the outage")
        self.assertRaises(dos.OutcomeUnknown, a.checkpoint, timeout=0.2)
        self.assertRaises(dos.Unavailable, dos.connect(timeout=0.5).read, "raw/w/log")
        for name in self.servers.nodes:
            self.servers.serve(name)
        self.assertEqual(a.checkpoint().number, 2)

    def test_calls_outlast_an_outage_and_log_what_they_wait_for(self) -> None:
        self.job = dos.connect(timeout=3).job("orders", ["a", "b"])
        a, b = self.resume("a"), self.resume("b")
        first = a.checkpoint()

        with (
            ThreadPoolExecutor() as pool,
            self.assertLogs("dos_cluster", "WARNING") as logs,
        ):

            def says(*words: str) -> bool:
                return any(all(it in line for it in words) for line in logs.output)

            confirmed = pool.submit(self.job.wait, first, timeout=100)
            wait_until(
                "the wait is logged",
                lambda: says("checkpoint 0:1 of job orders", "b (no checkpoint yet)"),
            )

            # One worker has data to send, and the other only its commit.
            self.servers.signal(signal.SIGSTOP)
            b.write("state", b"1")
            made = [pool.submit(it.checkpoint, timeout=100) for it in (a, b)]
            wait_until(
                "both stalls are logged",
                lambda: (
                    says("cluster", "commit checkpoint 0:2")
                    and says("orders/b/b.journal")
                ),
            )
            self.servers.signal(signal.SIGCONT)
            self.assertEqual([it.result().number for it in made], [2, 1])
            confirmed.result()
