"""Programs that show how `run` treats its child. The first argument names one; some take the line of `run` after it."""

import fcntl
import mmap
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from pathlib import Path

CAUGHT = (
    signal.SIGWINCH,
    signal.SIGALRM,
    signal.SIGPWR,
    signal.SIGTSTP,
    signal.SIGRTMIN + 3,
)


def server() -> None:
    """Needs a second to save its state when it is asked to stop."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    print("serving", flush=True)
    signal.sigwait([signal.SIGTERM])
    time.sleep(1)
    Path("/srv/shop/state").write_text("saved")


def leader() -> None:
    """Lets a second SIGTERM kill it, and stops its child after its script has exited."""
    child = subprocess.Popen(["sleep", "1000"])
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGCONT])
    print("serving", flush=True)
    while signal.SIGTERM not in signal.sigpending():
        time.sleep(0.01)
    signal.sigwait([signal.SIGTERM])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    Path("/srv/stopping").touch()
    # The guard sends this after any SIGTERM to what the script has left.
    while signal.SIGCONT not in signal.sigpending():
        time.sleep(0.01)
    child.send_signal(signal.SIGRTMIN)
    print("child", child.wait())


def report() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, CAUGHT)
    print("ready", flush=True)
    for _ in CAUGHT:
        print(int(signal.sigwait(CAUGHT)), flush=True)


def signals(*line: str) -> None:
    command = [*line, sys.executable, __file__, "report"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout and run.stdout.readline() == "ready\n"
        for number in CAUGHT:
            run.send_signal(number)
            assert run.stdout.readline() == f"{int(number)}\n"
    assert run.returncode == 0


def editor() -> None:
    """Saves a file before it stops, which needs the mount."""
    # Python would not run the handler of a signal that comes just before a blocking read.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH, signal.SIGTSTP])
    print("editing", flush=True)
    signal.sigwait([signal.SIGWINCH])
    print("resized", flush=True)
    signal.sigwait([signal.SIGTSTP])
    time.sleep(0.2)
    Path("/srv/shop/swap").write_text("saved")
    print("saved", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
    print("resumed", flush=True)
    print("got", input().upper())


def terminal(*line: str) -> None:
    shell, master = pty.fork()
    if shell == 0:
        os.execvp("bash", ["bash", "--norc", "-i"])
    shown = b""

    def expect(typed: str, *answers: bytes) -> None:
        nonlocal shown
        os.write(master, typed.encode())
        for answer in answers:
            while answer not in shown:
                assert select.select([master], [], [], 60)[0], (answer, shown)
                shown += os.read(master, 4096)
            shown = shown.split(answer, 1)[1]

    expect(f"{' '.join(line)} python3 {__file__} editor\n", b"editing")
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("4H", 30, 90, 0, 0))
    expect("", b"resized")
    expect("\x1a", b"saved", b"Stopped")
    # The default lease expires meanwhile, which must not cost the editor its life.
    time.sleep(4)
    expect("fg; echo code $?\n", b"resumed")
    expect("word\n", b"got WORD", b"code 0")


def mapped() -> None:
    mib = 1 << 20
    file = os.open("sparse", os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 64 * mib)
    with mmap.mmap(file, 0) as memory:
        os.close(file)
        memory[32 * mib : 32 * mib + 4] = b"data"
        reader = os.open("sparse", os.O_RDONLY)
        assert 0 < os.lseek(reader, 0, os.SEEK_DATA) <= 32 * mib
        assert 32 * mib < os.lseek(reader, 32 * mib, os.SEEK_HOLE) < 64 * mib
        subprocess.run(["cp", "sparse", "/srv/copy"], check=True)
        assert Path("/srv/copy").read_bytes()[32 * mib : 32 * mib + 4] == b"data"


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
