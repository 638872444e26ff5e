"""A pytest plugin for the compiled build: it skips the tests that patch a compiled module.

Compiled code calls its own functions directly and inlines its constants, so such a test would fail, or pass without
testing anything. The plugin detects uses of `monkeypatch.setattr`. Other such tests, for example those that pass a stub
for a compiled class, need the marker `plain_only`.
"""

import pkgutil
import sys
from types import ModuleType
from typing import Any

import pytest

from kvstore.version import is_compiled

_setattr = pytest.MonkeyPatch.setattr


def pytest_configure() -> None:
    if is_compiled():
        pytest.MonkeyPatch.setattr = _setattr_or_skip


def pytest_runtest_setup(item: pytest.Item) -> None:
    if (marker := item.get_closest_marker("plain_only")) and is_compiled():
        pytest.skip(f"not applicable: {marker.args[0]}")


def _setattr_or_skip(patch: pytest.MonkeyPatch, target: Any, *arguments: Any, **options: Any) -> None:
    if isinstance(target, str):
        path, _, name = target.rpartition(".")
        owner = pkgutil.resolve_name(path)
    else:
        owner = target
        name = arguments[0]
    if _is_fixed(owner, name):
        pytest.skip(f"not applicable: compiled code does not notice that {name} is replaced")
    _setattr(patch, target, *arguments, **options)


def _is_fixed(owner: object, name: str) -> bool:
    if not isinstance(owner, ModuleType):
        class_ = owner if isinstance(owner, type) else type(owner)
        return _is_compiled(class_.__module__) and name not in getattr(class_, "__mypyc_attrs__", ())
    if not _is_compiled(owner.__name__):
        return False
    from tools.compiler import VARIABLE_LIMITS

    if name.isupper():
        return name not in VARIABLE_LIMITS
    return _is_compiled(getattr(getattr(owner, name), "__module__", ""))


def _is_compiled(module: str) -> bool:
    file = getattr(sys.modules.get(module), "__file__", "")
    return module.startswith(("raft.", "kvstore.")) and file.endswith(".so")
