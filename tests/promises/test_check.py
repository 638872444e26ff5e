"""The check of releases forgives changes of internals, and nothing else."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.client import Client, Watch
from kvstore.state.applier import Applier
from tests.promises import results
from tests.promises.internals import TREE, find, needs_removed_internal
from tests.promises.results import Result
from tests.promises.selection import INTERFACES
from tests.promises.tree import MEMBER_HELPERS, combine


def test_a_moved_name_is_followed_only_if_it_is_internal() -> None:
    assert find("kvstore.state.former_module", "Applier") is Applier
    with pytest.raises(ImportError):
        find("kvstore.client.former_module", "Watch")


@pytest.mark.parametrize(
    ("use", "is_internal"),
    [
        (lambda: find("kvstore.server.former_module", "FormerClass").start(), True),
        (lambda: Applier(former_argument=1), True),
        (lambda: Watch._former_attribute, True),
        (lambda: Client(former_argument=1), False),
        (lambda: Watch.publish, False),
        (lambda: None.former_attribute, False),
        (lambda: find("kvstore.tasks", "Watch"), False),
    ],
)
def test_only_a_missing_internal_is_forgiven(use: Callable[[], object], is_internal: bool) -> None:
    with pytest.raises((AttributeError, TypeError)) as raised:
        use()
    assert needs_removed_internal(raised.value, Path(__file__)) is is_internal


def test_a_mistake_in_the_package_is_not_forgiven() -> None:
    error = AttributeError("'Watch' object has no attribute '_former_attribute'")
    assert not needs_removed_internal(error, TREE / "kvstore/client/watch.py")


def test_the_code_is_new_and_the_programs_are_old() -> None:
    paths = ["kvstore/a.py", "raft/README.md", "tests/test_a.py"]
    release = dict.fromkeys([*paths, "kvstore/removed.py"], b"old")
    package = dict.fromkeys([*paths, "tests/test_added.py"], b"new")
    assert combine(release, package) == {"kvstore/a.py": b"new", "raft/README.md": b"old", "tests/test_a.py": b"old"}


def test_the_files_that_the_check_names_exist() -> None:
    patterns = [f"tests/{pattern}" for patterns in INTERFACES.values() for pattern in patterns]
    assert [pattern for pattern in (*patterns, *MEMBER_HELPERS) if not any(TREE.glob(pattern))] == []


@pytest.mark.parametrize("broken", [Result("b", "failed"), Result("b", "unfinished")])
def test_a_broken_test_fails_the_run_and_runs_again(tmp_path: Path, broken: Result) -> None:
    results.save(tmp_path, Result("a", "passed"))
    results.save(tmp_path, broken)
    assert not results.report(list(results.load(tmp_path).values()))
    results.begin(tmp_path, "a release without exceptions")
    assert list(results.load(tmp_path)) == ["a"]
