"""Tests the runner with the real make and nextest, on a crate whose tests pass, fail, hang and skip."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import kinds
from nextest import CONFIG

HERE = Path(__file__).resolve().parent
SOURCE = r"""
#[test] fn passes() {}
#[test] fn breaks() { println!("{}the last phase", "noise\n".repeat(99)); panic!("broken on purpose") }
#[test] fn hangs() { loop { std::thread::park() } }
#[test] fn skips() { std::fs::write(std::env::var("DOS_TEST_SKIPS").unwrap(), "skipped: skips: needs make: why").unwrap() }
"""
MAKEFILE = """
passes breaks hangs skips:
\t@$(RUNNER) tests -- --exact passes $@
nested:
\t@$(RUNNER) parts breaks noisy
side-by-side:
\t@mkfifo pipe; $(RUNNER) lanes 'script-fails writes' reads
interrupted:
\t@LANES=$$$$ exec $(RUNNER) lanes 'script-fails interrupts'
interrupts:
\t@kill -INT $$LANES
writes:
\t@echo | timeout 60 tee pipe
reads:
\t@timeout 60 cat pipe
noisy:
\t@seq 100
script-fails:
\t@echo 'the cause'; false
others:
\t@$(RUNNER) tests -E "$$($(RUNNER) others)"
script-skips:
\t@echo 'skipped: a script: needs history: there is no repository'
"""


class Runner(unittest.TestCase):
    def ends_with(self, targets: str, code: int, *texts: str, ci: str = "") -> None:
        with tempfile.TemporaryDirectory() as directory:
            top = Path(directory)
            shutil.copytree(HERE, top / ".ci/runner")
            config = CONFIG.read_text().replace("test(/^run::bytewax::/)", "test(=breaks) + test(=hangs)")
            (top / ".config").mkdir()
            (top / ".config/nextest.toml").write_text(config.replace("120s", "500ms") if "hangs" in targets else config)
            (top / "Cargo.toml").write_text('package = { name = "sample", edition = "2024" }\nlib.path = "lib.rs"')
            (top / "lib.rs").write_text(SOURCE)
            (top / "Makefile").write_text(MAKEFILE)
            runner = f"{sys.executable} .ci/runner"
            env = os.environ | {"CI": ci, "DOS_TEST_RESULTS": "", "CARGO_TARGET_DIR": "target", "RUNNER": runner}
            done = subprocess.run(
                f"{runner} parts {targets}", shell=True, cwd=top, env=env, capture_output=True, text=True, check=False
            )
            self.assertEqual(done.returncode, code, done.stdout + done.stderr)
            for text in texts:
                self.assertIn(text, "\n".join(done.stdout.splitlines()[-30:]))
            self.assertTrue(list(top.glob(f"target/test-logs/*/{targets.split()[0]}.log")))

    def test_a_failure_is_named_at_the_end_whatever_follows_it(self) -> None:
        self.ends_with("nested noisy", 1, "FAILED: breaks", "the last phase", "on purpose", "1 passed, 1 failed")

    def test_a_hanging_test_is_ended(self) -> None:
        self.ends_with("hangs", 1, "FAILED: hangs", "timeout")

    def test_a_failed_script_is_named_with_its_last_lines(self) -> None:
        self.ends_with("script-fails noisy", 1, "FAILED: make script-fails", "the cause")

    def test_lanes_run_at_once_and_fail_separately(self) -> None:
        self.ends_with("side-by-side", 1, "FAILED: make script-fails", f"{'reads':18} ok", "2 passed, 1 failed")

    def test_an_interrupted_lane_reports_its_earlier_failures(self) -> None:
        self.ends_with("interrupted", 1, "FAILED: make script-fails", "the cause")

    def test_the_others_are_the_tests_that_no_profile_selects(self) -> None:
        self.ends_with("others", 0, "1 passed, 0 failed, 1 skipped")

    def test_every_test_that_a_profile_names_exists(self) -> None:
        named = set(re.findall(r"test\(=(.*?)\)", CONFIG.read_text()))
        self.assertTrue(named)
        self.assertEqual(named - set(kinds.names(HERE.parents[1] / kinds.ROOTS["cluster"][0])), set())

    def test_a_skip_is_no_pass(self) -> None:
        self.ends_with("skips", 0, "SKIP", "1 passed, 0 failed, 1 skipped")

    def test_ci_accepts_a_skip_only_if_the_machine_lacks_something(self) -> None:
        self.ends_with("skips", 1, "FAILED: skips", ci="true")
        self.ends_with("script-skips", 0, "0 passed, 0 failed, 1 skipped", ci="true")

    def test_a_name_is_found_in_its_kind_alone(self) -> None:
        for name, kind in ("run::check", "library"), ("run::slips", "cluster"), ("controller::failover", "csi"):
            self.assertEqual(kinds.having(name, HERE.parents[1]), [kind])

    def test_a_unit_test_needs_no_layer_above_its_own(self) -> None:
        for name, layer in ("codec::ops", "core"), ("raft::tests", "server"), ("client::restore", "client"):
            self.assertEqual(kinds.having(name, HERE.parents[1]), [layer])
        self.assertEqual(kinds.lowest_layer(["domain::a", "node::b"]), "server")


if __name__ == "__main__":
    unittest.main()
