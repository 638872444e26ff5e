"""The pytest fixture `raft_cluster`. pytest finds this module by its entry point."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest


@pytest.fixture(name="raft_cluster")
def fixture_raft_cluster() -> Iterator[Callable[..., Any]]:
    """A function that takes the arguments of raft.testing.members.SimulatedCluster, and starts such a cluster."""
    # Import late, because pytest loads this plugin even in projects that do not use it.
    from raft.testing.members import SimulatedCluster

    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(closing(SimulatedCluster(*arguments, **options)))
