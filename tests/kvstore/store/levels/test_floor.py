"""A member raises an older cluster to the floor before it serves, and waits for reachable members of older releases."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.client import Client
from kvstore.common.levels import FLOOR
from kvstore.errors import GO_DIVERTED, Code, KvError
from kvstore.operations.gateway.health import Health
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import FeaturesRequest, ListPeersRequest
from kvstore.pb.peer_pb2_grpc import PeersStub
from kvstore.store.levels import floor
from kvstore.store.membership.leader_calls import MEMBERS
from kvstore.store.services.diversion import GO_CLIENT
from kvstore.store.state.command import Op
from tests.kvstore.store.levels.feature_support import create_as_older_release, levels, report_without, start
from tests.kvstore.store.live import Live, refused
from tests.support.waiting import until

OF_0_6 = {"feature_level": 10}
OF_0_7_WITH_A_HOLD = {"held_level": 11}


@pytest.fixture
async def live(tmp_path, monkeypatch):
    """Three members of a cluster at level 0, which have not been started."""
    monkeypatch.setattr(floor, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(floor, "GOSSIP_SECONDS", 0.1)
    cluster = Live(tmp_path, 3)
    cluster.create()
    await create_as_older_release(cluster)
    yield cluster
    await cluster.__aexit__()


def act_as_older(member, view):
    """Make the member describe itself by `view`, and never raise the level."""
    report_without(member, "feature_level", **view)
    describe = member.prepare

    def prepare(server):
        describe(server)
        server.floor.reach = asyncio.Event().wait

    member.prepare = prepare
    member.is_older = True


async def start_connected(live, old):
    """Start all members. None decides before it is connected to `old`, which may take long on a busy machine."""

    def prepare(server):
        reach = server.floor.reach

        async def reach_once_connected():
            await until(lambda: old.running and server.peers.is_connected(old.id))
            await reach()

        server.floor.reach = reach_once_connected

    for member in live.members.values():
        if not getattr(member, "is_older", False) and member is not old:
            member.prepare = prepare
    await asyncio.gather(*[member.start() for member in live.members.values() if not member.running])


async def start_beside(live, old):
    """Start all members, and return the others once they wait for `old` alone."""
    new = [member for member in live.members.values() if member is not old]
    await start_connected(live, old)

    def waits(member):
        problem = member.server.floor.problem
        return f"member {old.config.name} " in problem and ", and " not in problem

    await until(lambda: all(map(waits, new)), "the new members to wait")
    return new


async def test_two_members_of_three_raise_the_level_although_they_hold_it(live):
    first, second, late = live.members.values()
    for member in live.members.values():
        member.config = replace(member.config, hold_feature_level=True)
    await start(first, second)
    assert levels(live) == {FLOOR}
    await first.kv.Put(pb.PutRequest(key=b"key"))
    await start(late)
    assert (await late.kv.Range(pb.RangeRequest(key=b"key"))).count == 1


@pytest.mark.parametrize(("view", "reason"), [(OF_0_6, "runs an older release"), (OF_0_7_WITH_A_HOLD, "holds the")])
async def test_member_waits_for_an_older_one_and_says_so(live, view, reason):
    old = live.members["m3"]
    act_as_older(old, view)
    new, _ = await start_beside(live, old)
    expected = f"waiting for feature level {FLOOR}: member m3 {reason}"
    await until(lambda: expected in new.server.floor.problem)

    peers = PeersStub(new._channel)
    for call in (
        new.kv.Put(pb.PutRequest(key=b"key")),
        new.kv.Range(pb.RangeRequest(key=b"key")),
        new.stub_lease.LeaseGrant(pb.LeaseGrantRequest(TTL=60)),
        peers.Features(FeaturesRequest()),
    ):
        error = await refused(call)
        assert (error.code, expected in error.message) == (Code.UNAVAILABLE, True)
    assert await refused(new.kv.Put(pb.PutRequest(key=b"key"), metadata=[(GO_CLIENT, "3.7")])) == GO_DIVERTED
    with pytest.raises(KvError, match=expected):
        await new.server.replica.propose_one(Op.PUT, pb.PutRequest(key=b"key").SerializeToString())
    assert (
        expected
        in await Health(
            new.server.replica, new.server.auth, new.server.peers, new.server.alarms, new.server.floor
        )._linearizable_read()
    )

    assert (await new.kv.Range(pb.RangeRequest(key=b"key", serializable=True))).count == 0
    statuses = (await peers.List(ListPeersRequest())).peers
    assert expected in next(status.standing.unfit for status in statuses if new.id == status.member.ID)
    assert levels(live) == {0}

    await old.stop()
    await new.server.replica.published.wait()
    await new.kv.Put(pb.PutRequest(key=b"key"))
    assert new.server.store.feature_level == FLOOR


async def test_waiting_leader_hands_over_to_the_older_member(live):
    old = live.members["m3"]
    act_as_older(old, OF_0_6)
    for new in await start_beside(live, old):
        await until(lambda: old.leads)
        term = old.server.replica.raft_term
        await old.server.node.transfer_leadership(new.id)
        await until(lambda term=term: old.leads and old.server.replica.raft_term > term, "the leadership to come back")


async def test_connected_member_that_does_not_respond_is_waited_for(live):
    """The channel for the query reconnects later than Raft's, and the member may hold the level."""
    old = live.members["m3"]
    queries = []

    async def fail(_):
        queries.append(None)
        raise KvError(Code.UNAVAILABLE, "busy")

    def prepare(server):
        server.leader_calls.methods[MEMBERS] = fail
        server.floor.reach = asyncio.Event().wait

    old.prepare = prepare
    new, _ = await start_beside(live, old)
    asked = len(queries)
    await until(lambda: len(queries) > asked + 50 or levels(live) != {0})
    assert "m3 does not respond" in new.server.floor.problem
    assert levels(live) == {0}


async def start_with_older_learner(live):
    """Create a leased key and the user root. Return a learner of 0.6 and the voters, all stopped."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvstore.common.levels.FLOOR", 0)
        await start(*live.members.values())
        voters = live.running
        learner = await live.add("m4", learner=True)
        async with Client(voters[0].url, timeout=60, retry_writes=False) as client:
            await client.auth.user_add("root", "secret")
            await client.auth.user_grant_role("root", "root")
            await client.put("leased", lease=(await client.lease_grant(2)).id)
            await client.auth.enable()
        await asyncio.gather(*[member.stop() for member in live.running])
    act_as_older(learner, OF_0_6)
    return learner, voters


async def test_leases_expire_and_operators_log_in_although_no_older_voter_can_lead(live):
    learner, voters = await start_with_older_learner(live)
    await start_beside(live, learner)
    async with Client(voters[0].url, timeout=60, user="root", password="secret") as client:

        async def has_expired():
            return not await client.get("leased", serializable=True)

        await until(has_expired)
        assert len((await client.peers()).peers) == 4
    assert levels(live) == {0}


async def test_waiting_leader_hands_over_to_an_older_voter_that_it_does_not_wait_for(live):
    learner, (of_0_7, *_) = await start_with_older_learner(live)
    act_as_older(of_0_7, {"feature_level": FLOOR})
    await start_connected(live, learner)
    new = live.members["m2"]
    await until(lambda: of_0_7.leads and learner.config.name in new.server.floor.problem)
    term = of_0_7.server.replica.raft_term
    await of_0_7.server.node.transfer_leadership(new.id)
    await until(lambda: of_0_7.leads and of_0_7.server.replica.raft_term > term, "the leadership to come back")
