"""story.py NAME: plays one story. Run by test.sh, in namespaces of its own."""

import importlib
import sys

from harness.shell import say

import machines

if __name__ == "__main__":
    machines.prepare()
    try:
        importlib.import_module(f"stories.{sys.argv[1]}").play()
    except BaseException:
        print(machines.describe(), flush=True)
        raise
    say(f"the story {sys.argv[1]} has passed")
