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


def having(name: str, top: Path) -> list[str]:
    found = [kind for kind, roots in ROOTS.items() if any(name in it for root in roots for it in names(top / root))]
    # Only the library has tests whose names do not follow from their files.
    return found or ["library"]
