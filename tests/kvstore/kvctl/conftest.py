"""The shared cluster of the kvctl tests, which runs either etcd or kvstore.

Only `make evidence` runs kvctl against a real etcd, because each command starts a process, and because kvctl's output
is compared with etcdctl's on kvstore members anyway.
"""

import os
from collections.abc import Iterator

import pytest

from tests.kvstore.client.clusters import SERVERS, Cluster

WANTED = os.environ.get("KVSTORE_TEST_SERVERS", ",".join(SERVERS)).split(",")


@pytest.fixture(
    scope="module", params=[pytest.param(name, marks=pytest.mark.long) if name == "etcd" else name for name in WANTED]
)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Each test runs against both etcd and kvstore. Tests must leave all members running."""
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param))
    try:
        running.start()
        yield running
    finally:
        running.stop()
