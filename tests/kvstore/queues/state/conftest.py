"""The store of the tests of tasks."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kvstore.queues.state.task_support import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path / "s")
    yield made
    made.state.close()
