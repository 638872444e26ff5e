"""Real members, one of which responds but makes no progress. tests/sim/test_sick.py has more faults."""

from collections.abc import Callable

from kvstore.client import SyncClient
from tests.e2e.calls import page
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, wait_for


def test_leader_that_cannot_apply_hands_over_and_says_why(make_cluster: Callable[..., Cluster]) -> None:
    reason = "stalled: applying an entry has not finished"
    with make_cluster(3, admin=True) as cluster, SyncClient(cluster.endpoints, timeout=WAIT_SECONDS) as client:
        stuck = cluster.wait_leader()
        stuck.arm("raftBeforeApply", "sleep(600000)")
        for _ in range(2):
            client.put("k", "v")
        cluster.wait_leader(other_than=stuck)

        wait_for(lambda: reason in stuck.log())
        wait_for(lambda: f"member {stuck.name} is {reason}" in page(stuck, "/readyz"))
        wait_for(lambda: 'kvstore_member_unfit{condition="stalled"} 1' in page(stuck, "/metrics"))
        wait_for(lambda: [peer.member.name for peer in client.peers().peers if reason in peer.unfit] == [stuck.name])
