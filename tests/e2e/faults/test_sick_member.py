"""Real members, one of which responds but makes no progress. tests/sim/test_sick.py has more faults."""

from collections.abc import Callable

import pytest

from kvstore.client import SyncClient
from tests.e2e.calls import page
from tests.support.builds import build_of, commit_of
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


@pytest.mark.long
@pytest.mark.parametrize("old_members", [1, 2])
def test_members_of_0_3_ignore_vitals(make_cluster: Callable[..., Cluster], old_members: int) -> None:
    cluster = make_cluster(3)
    for member in cluster.members[:old_members]:
        member.wrapper = ["env", f"--chdir={build_of(commit_of('2dfad5a9'))}"]
    with cluster:
        for leader in cluster.members:
            cluster.move_leader(leader)
            for member in cluster.members:
                with SyncClient(member.client_url, timeout=WAIT_SECONDS) as client:
                    for _ in range(100):
                        client.put("k", "v")
        for member in cluster.members:
            assert "closed the stream from" not in member.log()
