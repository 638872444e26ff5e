"""The pytest fixtures that kvstore provides to other projects."""

import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import ClientError
from kvstore.testing.cluster import Cluster
from kvstore.testing.stores import Stores

pytestmark = pytest.mark.slow


def test_each_store_starts_empty_on_a_new_address() -> None:
    addresses = set()
    with Stores() as stores:
        for _ in range(5):
            address = stores.next()
            assert address == f"{address.host}:{address.port}"
            with SyncClient(address) as client:
                assert client.status().header.revision == 1
                assert client.put("a", "1").header.revision == 2
            addresses.add(address)
    assert len(addresses) == 5


def test_cluster_fixture_can_kill_and_pause_members() -> None:
    # The paused member may use up half of the dial timeout.
    with Cluster(3) as cluster, SyncClient(str(cluster), timeout=30, dial_timeout=8) as client:
        first = cluster.leader()
        first.pause()
        second = cluster.leader()
        assert second.address != first.address
        client.put("a", "1")
        first.resume()
        second.kill()
        assert client.get("a").value == b"1"
        second.start()
        with SyncClient(second.address) as direct:
            assert direct.get("a").value == b"1"


def test_member_restarts_while_other_members_are_still_killed() -> None:
    with Cluster(3) as cluster, SyncClient(str(cluster)) as client:
        client.put("a", "1")
        for member in cluster.members:
            member.kill()
        first, second, _ = cluster.members
        first.start()  # it cannot know a leader yet
        second.start()
        with SyncClient(second.address) as direct:
            assert direct.get("a").value == b"1"


def test_partitioned_leader_is_replaced() -> None:
    with Cluster(3) as cluster:
        first = cluster.leader()
        cluster.partition(first)
        second = cluster.leader()
        assert second is not first
        with SyncClient(second.address) as client, SyncClient(first.address) as alone:
            client.put("a", "1")
            with pytest.raises(ClientError):  # either a timeout, or the old leader has stepped down
                alone.get("a", timeout=0.1)
            assert alone.get("a", serializable=True).value is None
            cluster.heal()
            assert alone.get("a").value == b"1"
