"""Runs the tests of this directory: python main.py [-k PATTERN]."""

import sys
import unittest
from pathlib import Path

unittest.main(
    None, argv=["main", "discover", "-s", str(Path(__file__).parent), *sys.argv[1:]]
)
