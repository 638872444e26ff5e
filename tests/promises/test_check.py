"""The check of releases forgives moves of internals, and nothing else."""

from pathlib import Path

import pytest

from kvstore.state.applier import Applier
from tests.promises import results
from tests.promises.internals import TREE, find
from tests.promises.results import Result
from tests.promises.selection import INTERFACES
from tests.promises.tree import MEMBER_HELPERS, combine


def test_a_moved_name_is_followed_only_if_it_is_internal() -> None:
    assert find("kvstore.state.former_module", "Applier") is Applier
    with pytest.raises(ImportError):
        find("kvstore.client.former_module", "Watch")


def test_a_removed_internal_fails_only_where_it_is_used() -> None:
    removed = find("kvstore.server.former_module", "FormerClass")
    with pytest.raises(AttributeError, match="FormerClass"):
        removed()


def test_the_code_is_new_and_the_programs_are_old() -> None:
    paths = ["kvstore/a.py", "raft/README.md", "tests/test_a.py"]
    release = dict.fromkeys([*paths, "kvstore/removed.py"], b"old")
    package = dict.fromkeys([*paths, "tests/test_added.py"], b"new")
    assert combine(release, package) == {"kvstore/a.py": b"new", "raft/README.md": b"old", "tests/test_a.py": b"old"}


def test_the_files_that_the_check_names_exist() -> None:
    patterns = [f"tests/{pattern}" for patterns in INTERFACES.values() for pattern in patterns]
    assert [pattern for pattern in (*patterns, *MEMBER_HELPERS) if not any(TREE.glob(pattern))] == []


@pytest.mark.parametrize("broken", [Result("b", "failed"), Result("b", "unfinished")])
def test_a_broken_test_fails_the_run(tmp_path: Path, broken: Result) -> None:
    results.save(tmp_path, Result("a", "passed"))
    results.save(tmp_path, broken)
    assert not results.report(list(results.load(tmp_path).values()))
