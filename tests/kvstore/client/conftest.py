"""The cluster fixture of the client tests."""

import os
from collections.abc import Iterator

import pytest

from tests.kvstore.client.clusters import SERVERS, Cluster


@pytest.fixture(scope="module", params=os.environ.get("KVSTORE_TEST_SERVERS", ",".join(SERVERS)).split(","))
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Every test runs against etcd and against kvstore. Tests must leave all members running."""
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param))
    try:
        running.start()
        yield running
    finally:
        running.stop()
