"""The installed package still has all that the stubs of each release offered."""

import ast
import builtins
import inspect
import unittest
from collections.abc import Iterator
from inspect import Parameter, Signature
from pathlib import Path
from types import SimpleNamespace

import dos_cluster

DATA = Path(__file__).parents[2] / "compat/data"
# Each deliberate break needs a step in `upgrading.md`.
BREAKS: set[str] = set()
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.KEYWORD_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def signature_of(stub: ast.FunctionDef) -> Signature:
    """Evaluates the stub as a lambda, which needs none of the annotated types."""
    for node in ast.walk(stub.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    return inspect.signature(eval(f"lambda {ast.unparse(stub.args)}: None"))


def without_self(signature: Signature) -> Signature:
    own = (it for it in signature.parameters.values() if it.name not in ("self", "cls"))
    return Signature(list(own))


def broken_calls(old: Signature, new: Signature) -> Iterator[str]:
    """Says why a call that fits `old` may fail with `new`, or mean something else."""
    before = old.parameters.values()
    for place, it in enumerate(before):
        now = new.parameters.get(it.name)
        if it.kind == Parameter.POSITIONAL_OR_KEYWORD:
            if not now or now.kind != it.kind or list(new.parameters)[place] != it.name:
                yield f"{it.name} is no longer parameter {place + 1}"
        elif it.kind == Parameter.KEYWORD_ONLY and not (now and now.kind in NAMED):
            yield f"{it.name} is no longer a keyword"
        if now and it.default is not Parameter.empty and now.default != it.default:
            yield f"{it.name} no longer defaults to {it.default}"

    required = [it for it in before if it.default is Parameter.empty]
    try:
        new.bind(
            *(None for it in required if it.kind in POSITIONAL),
            **{it.name: None for it in required if it.kind == Parameter.KEYWORD_ONLY},
        )
    except TypeError as error:
        yield str(error)


def losses(owner: object, stubs: list[ast.stmt], prefix: str = "") -> Iterator[str]:
    """Says what a module or a class lacks of its stubs."""
    for stub in stubs:
        if not isinstance(stub, ast.ClassDef | ast.FunctionDef):
            continue
        # Such a class exists only for type checkers.
        if isinstance(stub, ast.ClassDef) and stub.name.startswith("_"):
            continue
        name, found = prefix + stub.name, getattr(owner, stub.name, None)
        if found is None:
            yield f"{name} is gone"
        elif isinstance(stub, ast.ClassDef):
            for base in map(ast.unparse, stub.bases):
                if not issubclass(found, (vars(builtins) | vars(owner))[base]):
                    yield f"{name} no longer derives from {base}"
            yield from losses(found, stub.body, f"{name}.")
        elif "property" in map(ast.unparse, stub.decorator_list):
            if not inspect.isdatadescriptor(found):
                yield f"{name} is no longer a property"
        elif found is getattr(object, stub.name, None):
            yield f"{name} is now that of object"
        else:
            # Only the class itself knows the parameters of a native constructor.
            called = (
                owner if isinstance(owner, type) and stub.name == "__new__" else found
            )
            old, new = signature_of(stub), inspect.signature(called)
            for why in broken_calls(without_self(old), without_self(new)):
                yield f"{name}: {why}"


class Offered(unittest.TestCase):
    def test_nothing_that_a_release_offered_is_lost(self) -> None:
        files = sorted(DATA.glob("python-*/*.pyi"))
        self.assertTrue(files)
        for file in files:
            with self.subTest(file=file):
                stubs = ast.parse(file.read_text()).body
                self.assertEqual(set(losses(dos_cluster, stubs)) - BREAKS, set())

    def test_only_an_incompatible_change_is_reported(self) -> None:
        for changed, is_compatible in [
            (lambda a, b=1, more=2, *, c=None, d=None: None, True),
            (lambda a, b=1, c=None: None, True),
            (lambda renamed, b=1, *, c=None: None, False),
            (lambda a, *, b=1, c=None: None, False),
            (lambda a, b=2, *, c=None: None, False),
            (lambda a, b=1: None, False),
            (lambda a, b=1, *, c=None, required: None, False),
            (None, False),
        ]:
            stubs = ast.parse("def f(a: str, b: int = 1, *, c: T = None): ...").body
            found = list(losses(SimpleNamespace(f=changed), stubs))
            self.assertEqual(not found, is_compatible, found)
