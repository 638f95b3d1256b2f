"""Finds out from the sources which kinds of tests have a name, so that `make one` compiles no others."""

import re
from collections.abc import Iterator
from pathlib import Path

# The roots of the crates of each kind. The Makefile has a target `one-KIND`.
ROOTS = {
    "library": ["src"],
    "harness": ["cluster-tests/src", "cluster-tests/fuzz/src", "cluster-tests/tests/cost", "jepsen-style/src"],
    "cluster": ["cluster-tests/tests/cluster"],
    "compat": ["cluster-tests/compat/tests/compat"],
    "csi": ["deploy/kubernetes/csi/src"],
    "sim": ["cluster-tests/sim/src"],
}
# The library's modules, from the bottom up. A layer compiles without those after it, and has a target `one-LAYER`.
LAYERS = {
    "core": {"codec", "domain", "env", "pb", "planted", "quote", "rules"},
    "server": {"health", "node", "raft", "storage"},
    "client": {"client", "gateway", "mirror", "volume"},
}
# The beginning of a module in a file, its end, or a test that is not ignored.
ITEM = re.compile(
    r"^(?:pub\S* )?mod (?P<module>\w+) \{|^\}|#\[(?:tokio::)?test\b(?:(?!#\[ignore).)*?\bfn (?P<test>\w+)",
    re.MULTILINE | re.DOTALL,
)


def names(root: Path) -> Iterator[str]:
    for file in root.rglob("*.rs"):
        path = [it for it in file.relative_to(root).with_suffix("").parts if it not in ("mod", "lib", "main")]
        module = None
        for item in ITEM.finditer(file.read_text()):
            if item["test"]:
                yield "::".join(filter(None, [*path, module, item["test"]]))
            else:
                module = item["module"]


def lowest_layer(tests: list[str]) -> str:
    """Returns the smallest part of the library that has all these tests."""
    missing = {it.partition("::")[0] for it in tests}
    for layer, modules in LAYERS.items():
        missing -= modules
        if not missing:
            return layer
    return "library"


def having(name: str, top: Path) -> list[str]:
    found = []
    for kind, roots in ROOTS.items():
        if tests := [it for root in roots for it in names(top / root) if name in it]:
            found.append(lowest_layer(tests) if kind == "library" else kind)

    # Only the library has tests whose names do not follow from their files.
    return found or ["library"]
