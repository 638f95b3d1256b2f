"""The end of a run's output. What matters most comes last, because a CI may keep only the last lines."""

from collections import Counter
from collections.abc import Iterator

from results import Results

SLOWEST = 10
COLUMNS_MAX = 500


def lines(results: Results) -> Iterator[str]:
    everything = results.all()
    tests = [it for it in everything if it.kind == "test"]
    failed = [it for it in everything if it.verdict == "FAILED" and it.reason]
    if slowest := sorted((it for it in tests if it.seconds), key=lambda it: -it.seconds)[:SLOWEST]:
        yield "\nThe slowest tests:"
        yield from (f"{it.seconds:7.1f} s  {it.name}" for it in slowest)
    if parts := [it for it in everything if it.kind == "part"]:
        yield "\nThe parts:"
        yield from (f"{it.seconds:7.0f} s  {it.name:18} {it.verdict}" for it in parts)
    if skipped := [it for it in tests if it.verdict == "skipped"]:
        yield "\nSkipped:"
        yield from (f"    {it.name}: {it.reason[0]}" for it in skipped)
    for result in failed:
        yield f"\nThe last lines of {result.name}:"
        yield from (f"    {it[:COLUMNS_MAX]}" for it in result.reason)
    yield f"\nThe logs are in {results.directory}"
    yield from (f"FAILED: {'make ' if it.kind == 'part' else ''}{it.name}" for it in failed)
    counts = Counter(it.verdict for it in tests or parts)
    yield f"{'tests' if tests else 'parts'}: {counts['ok']} passed, {len(failed)} failed, {counts['skipped']} skipped"
