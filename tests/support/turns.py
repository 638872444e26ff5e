"""A pytest plugin that keeps some tests of a parallel run (pytest -n) apart from the others.

A test marked `alone` runs while no other test runs. A test marked `calm` runs only beside other calm tests. No ordinary
test starts while a worker has such a test to run next, because the cores are partly idle whenever the turn changes.
"""

import fcntl
import os
from collections.abc import Iterator
from typing import IO

import pytest

CALM, ALONE, ORDINARY = KINDS = ("calm", "alone", "ordinary")  # in the order in which they should run
_HELD = pytest.StashKey[dict[str, IO[str]]]()  # the files that this worker has locked, by name


def kind_of(item: pytest.Item) -> str:
    return next((kind for kind in (ALONE, CALM) if item.get_closest_marker(kind)), ORDINARY)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout's hook, so the wait is not timed
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    config, kind = item.config, kind_of(item)
    if "PYTEST_XDIST_WORKER" not in os.environ or not hasattr(config, "cache"):
        return (yield)
    folder, held = config.cache.mkdir("turns"), config.stash.setdefault(_HELD, {})

    def lock(name: str, mode: int) -> None:
        if name not in held:
            held[name] = (folder / name).open("w")
            fcntl.flock(held[name], mode)

    def unlock(name: str) -> None:
        with held.pop(name) as file:
            fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if the test has left a forked process behind

    if kind == ORDINARY:
        lock("gate", fcntl.LOCK_EX)  # waits until no worker keeps the gate closed
        lock("ordinary", fcntl.LOCK_SH)
        unlock("gate")
    else:
        lock("gate", fcntl.LOCK_SH)
        lock("ordinary", fcntl.LOCK_EX)  # waits until the ordinary tests that had started have ended
        unlock("ordinary")
        lock("machine", fcntl.LOCK_EX if kind == ALONE else fcntl.LOCK_SH)
    try:
        return (yield)
    finally:
        following = ORDINARY if nextitem is None else kind_of(nextitem)
        if ORDINARY in (kind, following):
            for name in list(held):
                unlock(name)
        elif following != kind:
            unlock("machine")
