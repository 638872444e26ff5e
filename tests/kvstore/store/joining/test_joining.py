"""Tests --join on real members: one address is enough, and a member that may not join gets the reason."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from kvstore.errors import Code
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import InviteRequest, ListPeersRequest, SetVotersRequest
from kvstore.pb.peer_pb2_grpc import PeersStub
from kvstore.settings.config import ServerConfig
from kvstore.store.autopilot import loop as autopilot_loop
from kvstore.store.autopilot import plan as autopilot
from kvstore.store.joining import auto_join
from kvstore.store.membership.changes import learner_joins
from kvstore.store.membership.rejections import REMOVED_FILE
from kvstore.store.state.cluster.members import invited_id, token_hash
from tests.kvstore.store.live import Live, LiveMember, refused
from tests.kvstore.store.startup_support import joining, peer_url, why_not
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto_join, "WAIT_SECONDS", 0.0)
    monkeypatch.setattr(auto_join, "POLL_SECONDS", 0.3)


async def live_member(live: Live, config: ServerConfig) -> LiveMember:
    member = live.members[config.name] = LiveMember(config)
    await member.start()
    return member


async def joined(live: Live, config: ServerConfig) -> LiveMember:
    member = await live_member(live, config)
    await member.server.replica.published.wait()
    return member


async def answered(call: Callable[[], Any]) -> None:
    """Make the call, and retry it while it fails with UNAVAILABLE, as it does during a leader change."""
    async with asyncio.timeout(30):
        while True:
            try:
                await call()
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
                await asyncio.sleep(0.01)
            else:
                return


async def has(member: LiveMember, key: bytes) -> None:
    async def look() -> bool:
        found = await member.kv.Range(pb.RangeRequest(key=key, serializable=True))
        return bool(found.count)

    async with asyncio.timeout(10):
        while not await look():
            await asyncio.sleep(0.01)


async def test_member_joins_through_a_follower_and_restarts_without_the_join_address(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        follower = await live.follower()
        await follower.kv.Put(pb.PutRequest(key=b"before"))
        # The new member detects its own peer URL
        config = joining(live, "m4", peer_url(follower), initial_advertise_peer_urls=())
        new = await joined(live, config)
        assert new.server.peers.is_learner
        assert new.server.replica.cluster_id == follower.server.replica.cluster_id
        await has(new, b"before")
        await new.stop()
        await follower.kv.Put(pb.PutRequest(key=b"between"))
        again = await joined(live, replace(config, join=("http://127.0.0.1:1",)))
        assert (again.id, again.member.identity.boot) == (new.id, 2)
        await has(again, b"between")
        listed = (await follower.cluster.MemberList(pb.MemberListRequest(linearizable=True))).members
        assert [(one.name, list(one.peerURLs)) for one in listed if one.isLearner] == [("m4", [peer_url(new)])]


@pytest.mark.slow
async def test_several_learners_join_while_a_voter_is_down(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        down = await live.follower()
        await down.stop()
        for name in ("m4", "m5", "m6"):
            await joined(live, joining(live, name, "http://127.0.0.1:1", peer_url(leader)))
        assert sum([one.is_learner for one in leader.server.replica.cluster.members()]) == 3


async def test_repeated_join_before_the_first_start_gets_the_same_member_id(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        config = joining(live, "m2", peer_url(leader))
        ids = set()
        for _ in range(2):
            member = LiveMember(config)
            await member.open()
            ids.add(member.id)
            member.member.storage.close()
            member.member.store.close()
            member.member.release()
            shutil.rmtree(config.data_dir)  # as if the member had been killed before it got the response
        assert len(ids) == 1
        await joined(live, config)


async def test_join_error_explains_each_kind_of_wrong_address(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        assert "this is a client address" in await why_not(joining(live, "m2", leader.url))
        assert "no member is reachable there" in await why_not(joining(live, "m2", "http://127.0.0.1:1"))
        config = joining(live, "m2", peer_url(leader))
        assert "own address" in await why_not(replace(config, join=config.listen_peer_urls))
        same = peer_url(leader).replace("127.0.0.1", "localhost")
        of_leader = await why_not(replace(config, initial_advertise_peer_urls=(same,)))
        assert f"{same} is the address of a member of this cluster" in of_leader
        nowhere = await why_not(replace(config, initial_advertise_peer_urls=("http://127.0.0.1:1",)))
        assert "the leader m1 cannot reach the new member at http://127.0.0.1:1" in nowhere
        many = tuple(f"http://127.0.0.1:{port}" for port in range(1, 6))
        assert "at most 4 peer URLs" in await why_not(replace(config, initial_advertise_peer_urls=many))
        assert len(leader.server.replica.cluster.members()) == 1


async def test_a_member_of_another_cluster_or_without_its_data_is_refused(tmp_path: Path) -> None:
    async with Live(tmp_path / "a", 1) as live, Live(tmp_path / "b", 1) as other:
        leader = await live.leader()
        stranger = await other.leader()
        new = await joined(live, joining(live, "m2", peer_url(leader)))
        await new.stop()
        elsewhere = replace(new.config, join=(peer_url(stranger),))
        assert f"leads to cluster {stranger.server.replica.cluster_id:x}" in await why_not(elsewhere)
        taken = replace(joining(live, "m3", peer_url(leader)), initial_advertise_peer_urls=(peer_url(stranger),))
        assert f"another cluster, {stranger.server.replica.cluster_id:x}" in await why_not(taken)
        shutil.rmtree(new.config.data_dir)
        assert f"kvctl member remove {new.id:x}" in await why_not(new.config)


async def test_removed_member_cannot_rejoin_with_its_old_data(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        config = joining(live, "m2", peer_url(leader))
        new = await joined(live, config)
        await new.stop()
        await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=new.id))
        again = LiveMember(config)
        await again.start()
        live.members["m2"] = again
        await until(lambda: again.failed is not None, "it ends")
        assert "removed from the cluster, for ever" in str(again.failed)
        assert (config.data_dir / REMOVED_FILE).exists()
        assert [one.id for one in leader.server.replica.cluster.members()] == [leader.id]


async def test_with_authentication_a_newcomer_needs_a_certificate_or_a_token(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        leader.server.store.auth.enabled = True
        assert "must present a certificate or a token" in await why_not(joining(live, "m2", peer_url(leader)))
        leader.server.store.auth.enabled = False


@pytest.mark.slow
async def test_join_token_admits_only_one_member_and_expires(tmp_path: Path) -> None:
    async with Live(tmp_path, 2) as live:
        asked = await live.follower()
        tokens = [(await PeersStub(asked._channel).Invite(InviteRequest(seconds=60))).token for _ in range(2)]
        assert not [
            row for row in asked.server.replica.cluster.invitations() if row in [token.encode() for token in tokens]
        ]
        added = joining(live, "by-hand", peer_url(asked), join_token=tokens[0])
        by_hand = pb.MemberAddRequest(peerURLs=added.listen_peer_urls, isLearner=True)
        await asked.cluster.MemberAdd(by_hand)
        assert "was already added without this --join-token" in await why_not(added)
        for one in live.running:
            one.server.store.auth.enabled = True
        try:
            first = joining(live, "m3", peer_url(asked))
            assert "join-token is unknown" in await why_not(replace(first, join_token="f" * 48))
            new = await live_member(live, replace(first, join_token=tokens[0]))
            assert new.id == invited_id(tokens[0])
            other = joining(live, "m4", peer_url(asked), join_token=tokens[0])
            assert "has been used by another member" in await why_not(other)
            late = asked.server.replica.cluster.invitations()[token_hash(tokens[1])] * 10**9
            for one in live.running:
                one.server.replica.agreed_time = lambda: late
            assert "has expired" in await why_not(replace(other, join_token=tokens[1]))
        finally:
            for one in live.running:
                one.server.store.auth.enabled = False


async def test_join_is_refused_for_a_member_that_was_added_manually_as_a_voter(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        config = joining(live, "m4", peer_url(leader))
        await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=config.listen_peer_urls))
        assert "was added as a voter" in await why_not(config)


async def test_member_add_allows_only_one_learner_as_in_etcd(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        await joined(live, joining(live, "m2", peer_url(leader)))
        by_hand = pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        assert (await refused(leader.cluster.MemberAdd(by_hand))).code is Code.FAILED_PRECONDITION


async def test_only_learners_with_vote_after_are_promoted_automatically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autopilot_loop, "POLL_SECONDS", 0.05)
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        by_hand = await live.add("by-hand", learner=True)
        for name in ("m2", "m3"):
            await joined(live, joining(live, name, peer_url(leader), vote_after=0.3))
        await until(lambda: len(leader.server.peers.voters()) == 3, "both have a vote")
        await until(lambda: len(leader.server.autopilot.plans) == 1, "one learner is left")
        [plan] = leader.server.autopilot.plans
        assert plan.member == by_hand.id
        assert "automatic promotion is off" in plan.text


async def test_disabled_autopilot_promotes_no_learner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autopilot_loop, "POLL_SECONDS", 0.05)
    async with Live(tmp_path, 1, autopilot=False) as live:
        leader = await live.leader()
        new = await joined(live, joining(live, "m2", peer_url(leader), vote_after=0.1))
        await until(lambda: any(plan.promote for plan in leader.server.autopilot.plans), "it would promote m2")
        await asyncio.sleep(0.2)  # lets the autopilot poll a few more times
        assert new.server.peers.is_learner


@pytest.mark.slow
async def test_standby_learner_replaces_an_unreachable_voter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autopilot_loop, "POLL_SECONDS", 0.05)
    async with Live(tmp_path, 3, voters_max=3, replace_after=1.0) as live:
        leader = await live.leader()
        lost = await live.follower()
        spare = await joined(live, joining(live, "m4", peer_url(leader), vote_after=0.1))
        await until(
            lambda: "is a standby learner" in " ".join(plan.text for plan in leader.server.autopilot.plans),
            "it is a standby learner",
        )
        await lost.stop()
        await until(lambda: not spare.server.peers.is_learner, "the spare has the vote")
        assert [one.id for one in leader.server.peers.table() if one.is_learner] == [lost.id]
        # Without the replacement, stopping a second member would lose the quorum.
        other = next(one for one in live.running if one not in (leader, spare))
        await other.stop()
        await leader.kv.Put(pb.PutRequest(key=b"two of three"))
        await other.start()
        await lost.start()
        await has(lost, b"two of three")
        assert lost.server.peers.is_learner
        await until(lambda: leader.server.peers.connected_since(lost.id) is not None, "it is back")
        await lost.server.replica.published.wait()
        await lost.kv.Put(pb.PutRequest(key=b"its clients still have its address"))
        # The demoted member can be promoted again manually.
        await caught_up(live, lost)
        await leader.cluster.MemberPromote(pb.MemberPromoteRequest(ID=lost.id))
        await until(lambda: not lost.server.peers.is_learner, "it votes again")


@pytest.mark.slow
async def test_surplus_voter_becomes_a_standby_learner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autopilot_loop, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(autopilot, "STEADY_SECONDS", 0.2)
    async with Live(tmp_path, 1, replace_after=1.0, election_timeout=3000) as live:
        first = await live.leader()
        for name in ("m2", "m3", "m4"):
            await joined(live, joining(live, name, peer_url(first), vote_after=0.1, learner_forwards=True))
        await until(lambda: len(first.server.peers.voters()) == 4, "all have a vote")
        asked = PeersStub(live.members["m3"]._channel)
        await answered(lambda: asked.SetVoters(SetVotersRequest(voters=3)))
        await until(lambda: len(first.server.peers.voters()) == 3, "one is a standby learner")
        [one] = [one for one in first.server.peers.table() if one.is_learner]
        spare = live.members[one.name]
        await answered(lambda: spare.kv.Put(pb.PutRequest(key=b"k")))  # the demoted member still serves its clients
        lost = next(one for one in live.running if one not in (first, spare) and not one.leads)
        await lost.stop()
        await until(lambda: not spare.server.peers.is_learner, "the spare has the vote of a lost one")
        await until(
            lambda: [one.id for one in first.server.peers.table() if one.is_learner] == [lost.id], "one vote each"
        )
        # Any member reports the target number of voters, and the target can be cleared.
        assert (await PeersStub(spare._channel).List(ListPeersRequest())).voters_wanted == 3
        peers = PeersStub(first._channel)
        await answered(lambda: peers.SetVoters(SetVotersRequest()))
        assert first.server.replica.cluster.voters_wanted() == 0
        assert "at most 100 voters" in (await refused(peers.SetVoters(SetVotersRequest(voters=101)))).message


@pytest.mark.slow
async def test_unreachable_learner_is_removed_to_admit_a_new_one_at_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(learner_joins, "JOINED_LEARNERS_MAX", 2)
    monkeypatch.setattr(auto_join, "WAIT_SECONDS", 60.0)
    async with Live(tmp_path, 1, replace_after=0.001) as live:
        leader = await live.leader()
        gone, stays = [await joined(live, joining(live, name, peer_url(leader))) for name in ("m2", "m3")]
        for learner in (gone, stays):
            await until(partial(leader.server.failure_detector.is_reached, learner.id), "the leader reaches it")
        assert "too many learner members" in await why_not(joining(live, "m4", peer_url(leader)))
        await gone.stop()
        await until(lambda: not leader.server.failure_detector.is_reached(gone.id), "it is silent")
        new = await joined(live, joining(live, "m5", peer_url(leader)))
        assert {one.id for one in leader.server.peers.table()} == {leader.id, stays.id, new.id}


async def caught_up(live: Live, member: LiveMember) -> None:
    index = (await live.leader()).server.store.applied_index
    await until(lambda: member.server.store.applied_index >= index, "it has caught up")
