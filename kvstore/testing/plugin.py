"""The pytest fixtures, which pytest discovers automatically when kvstore is installed.

    def test_color(kvstore):            # the address of a new, empty store: "127.0.0.1:40001"
        client = SyncClient(kvstore)

    def test_failover(kvstore_cluster): # three members that the test can kill and pause
        kvstore_cluster.leader().kill()

Every pytest run loads this module, so it imports the rest of kvstore only when a test uses a fixture.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.testing.cluster import Cluster
    from kvstore.testing.stores import Address, Stores


@pytest.fixture(scope="session")
def _kvstores() -> Iterator[Stores]:
    from kvstore.testing.stores import Stores

    with Stores() as stores:
        yield stores


@pytest.fixture(name="kvstore")
def fixture_kvstore(_kvstores: Stores) -> Address:
    """The address of a new, empty store, for any etcd client."""
    return _kvstores.next()


@pytest.fixture(name="kvstore_cluster")
def fixture_kvstore_cluster() -> Iterator[Cluster]:
    """A new three-member cluster whose processes the test can kill, pause and partition."""
    from kvstore.testing.cluster import Cluster

    with Cluster(3) as cluster:
        yield cluster
