"""Tests what `kvctl peers` shows: connectivity between members, lag, and the autopilot's next steps."""

from pathlib import Path

from kvstore.pb import peer_pb2 as peer
from kvstore.pb.peer_pb2_grpc import PeersStub
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until


async def look(asked: LiveMember) -> dict[str, peer.PeerStatus]:
    answer = await PeersStub(asked._channel).List(peer.ListPeersRequest())
    return {one.member.name: one for one in answer.peers}


async def test_peer_list_shows_the_links_of_each_member_and_the_autopilot_plan(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        learner = await live.add("m4", learner=True)
        await until(lambda: any("automatic promotion" in plan.text for plan in leader.server.autopilot.plans), "a plan")
        for asked in (leader, learner):
            found = await look(asked)
            assert sorted(found) == ["m1", "m2", "m3", "m4"]
            assert all(one.answers and len(one.standing.links) == 3 for one in found.values())
            assert {one.standing.leader for one in found.values()} == {leader.id}
            assert "automatic promotion is off" in found["m4"].next
        gone = next(one for one in live.running if one not in (leader, learner))
        await gone.stop()
        await until(lambda: all(not one.server.peers.is_connected(gone.id) for one in live.running), "all see it go")
        found = await look(learner)
        assert not found[gone.config.name].answers
        for one in live.running:
            links = found[one.config.name].standing.links
            assert [link.member for link in links if not link.answers] == [gone.id]
