"""A pytest plugin that keeps some tests of a parallel run (pytest -n) apart from the others.

A test marked `alone` runs while no other test runs. A test marked `calm` runs only beside other calm tests. A worker
keeps its turn for as long as its next test is of the same kind, because the cores are partly idle whenever the turn
passes to another kind.
"""

import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

CALM, ALONE, ORDINARY = KINDS = ("calm", "alone", "ordinary")  # in the order in which they should run
_TURN = pytest.StashKey[IO[str]]()


def kind_of(item: pytest.Item) -> str:
    return next((kind for kind in (ALONE, CALM) if item.get_closest_marker(kind)), ORDINARY)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout's hook, so the wait is not timed
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    config, kind = item.config, kind_of(item)
    if "PYTEST_XDIST_WORKER" not in os.environ or not hasattr(config, "cache"):
        return (yield)
    if _TURN not in config.stash:
        config.stash[_TURN] = _wait_for_turn(config.cache.mkdir("turns"), kind)
    try:
        return (yield)
    finally:
        # Always release the lock after an ordinary test, so that the other kinds wait for one test at most.
        if kind == ORDINARY or nextitem is None or kind_of(nextitem) != kind:
            with config.stash[_TURN] as turn:
                fcntl.flock(turn, fcntl.LOCK_UN)  # closing is not enough if the test has left a forked process behind
            del config.stash[_TURN]


def _wait_for_turn(folder: Path, kind: str) -> IO[str]:
    """Wait until no test of another kind runs, and return the locked file of this kind."""
    with (folder / "queue").open("w") as queue:
        # Workers queue for their turn. Otherwise the others could keep starting tests, and starve a waiting worker.
        fcntl.flock(queue, fcntl.LOCK_EX)
        for other in KINDS:
            if other != kind:
                with (folder / other).open("w") as file:
                    fcntl.flock(file, fcntl.LOCK_EX)
        turn = (folder / kind).open("w")
        fcntl.flock(turn, fcntl.LOCK_EX if kind == ALONE else fcntl.LOCK_SH)
        return turn
