"""docs/internals/failpoints.md lists exactly the failpoints of the code, each of which is declared and used once."""

import importlib.util
from collections import Counter
from pathlib import Path
from types import ModuleType

import kvstore.common.failpoints  # noqa: F401  # declares its points
from raft.failpoints import POINTS

ROOT = Path(__file__).parent.parent.parent


def recorder() -> ModuleType:
    spec = importlib.util.spec_from_file_location("record_failpoints", ROOT / "tools" / "record_failpoints.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_each_declared_failpoint_is_used_exactly_once() -> None:
    used = Counter(place.name for place in recorder().places())
    assert sorted(set(used) - set(POINTS)) == [], "not declared"
    assert sorted(set(POINTS) - set(used)) == [], "declared, and nowhere in the code"
    assert [name for name, count in used.items() if count > 1] == [], "in two places: which one is meant?"


def test_failpoints_page_is_up_to_date() -> None:
    module = recorder()
    assert module.PAGE.read_text() == module.page(), "run `python -m tools.record_failpoints`"
