"""story.py NAME: plays one story. Run by test.sh, in namespaces of its own."""

import importlib
import os
import sys
import threading

from harness.shell import say

from cluster import describe


def abort(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = abort
    try:
        importlib.import_module(f"stories.{sys.argv[1]}").play()
    except BaseException:
        print(describe(), flush=True)
        raise
    say(f"the story {sys.argv[1]} has passed")
