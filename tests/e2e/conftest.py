"""Fixtures of the tests that run real processes."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    """A factory, `make_cluster(size, **options)`, for clusters that are not started yet and are killed after
    the test.
    """
    made: list[Cluster] = []

    def make(size: int, **options: Any) -> Cluster:
        cluster = Cluster(size, tmp_path / f"cluster{len(made)}", **options)
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.stop()
