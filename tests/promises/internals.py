"""Lets a release's tests run although the internals that they use have moved.

A public name gets no such help, so a test fails if that has moved.
"""

import builtins
import re
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

TREE = Path(__file__).parents[2]
PACKAGES = ("kvstore", "raft")
PUBLIC_MODULE = re.compile(r"raft\b|kvstore\.(client|contrib|discovery|embedded|pb|tasks|testing)\b|kvstore(\.rpc)?$")

_import = builtins.__import__


class RemovedInternal:
    """Stands in for an imported name, so that only the tests that use it fail, and not their whole file."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"RemovedInternal({self._name})"

    def _fail(self, *arguments: object, **keywords: object) -> NoReturn:
        raise AttributeError(repr(self))

    __getattr__ = __call__ = __eq__ = _fail
    __hash__ = object.__hash__


@cache
def _documented_words() -> set[str]:
    pages = [TREE / "tests/public_names.txt", *TREE.glob("raft/*.md")]
    pages += [page for page in TREE.glob("docs/**/*.md") if page.parent.name != "internals"]
    return {word for page in pages if page.exists() for word in re.findall(r"\w+", page.read_text())}


@cache
def _sources() -> dict[str, str]:
    """Return the text of each module of the package under test."""
    sources = {}
    for package in PACKAGES:
        for file in (TREE / package).rglob("*.py"):
            module = ".".join(file.relative_to(TREE).with_suffix("").parts)
            sources[module.removesuffix(".__init__")] = file.read_text()
    return sources


def is_public(module: str, name: str) -> bool:
    return bool(PUBLIC_MODULE.match(module)) and name in _documented_words()


def _modules_defining(name: str) -> list[str]:
    definition = re.compile(rf"^(?:(?:class|def|async def) {name}\b|{name}(?::| =))", re.MULTILINE)
    return [module for module, text in _sources().items() if name in text and definition.search(text)]


def find(module: str, name: str) -> Any:
    """Return what `from module import name` means today. A moved internal is the nearest thing with its name."""
    if is_public(module, name):
        return getattr(_import(module, fromlist=[name]), name)
    if module in _sources() and hasattr(imported := _import(module, fromlist=[name]), name):
        return getattr(imported, name)
    owners = _modules_defining(name)
    owners += [other.removesuffix(f".{name}") for other in _sources() if other.endswith(f".{name}")]
    owners = _nearest(owners, module)
    if len(owners) != 1:
        return RemovedInternal(f"{module}.{name}")
    return getattr(_import(owners[0], fromlist=[name]), name)


def _nearest(candidates: list[str], module: str) -> list[str]:
    """Return the candidates in the innermost package around `module` that has any."""
    while module:
        if inside := [candidate for candidate in candidates if f"{candidate}.".startswith(f"{module}.")]:
            return inside
        module = module.rpartition(".")[0]
    return []


def follow_moves() -> None:
    """Send the `from ... import` statements of tests through `find`."""

    def importing(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        importer = (globals or {}).get("__name__", "")
        if fromlist and name.partition(".")[0] in PACKAGES and importer.startswith("tests."):
            return SimpleNamespace(**{item: find(name, item) for item in fromlist})
        return _import(name, globals, locals, fromlist, level)

    builtins.__import__ = importing
