"""Tests the comparison of the members' data and its consequences, with whole members on simulated time."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest

from kvstore.auth.table import deleted_row, role_row, user_row
from kvstore.client import Client
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.operations.consistency import periodic_check
from kvstore.operations.consistency.comparison import NOBODY
from kvstore.operations.gateway.health import alarm_names as health_alarms
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import ListPeersResponse, OpenStateRequest, RepairRequest
from kvstore.pb.v3lock_pb2 import LockRequest
from kvstore.store.data.repair import NO_MAJORITY, mark
from kvstore.store.data.witnesses import unconfirmed_copy
from kvstore.store.membership.leader_calls import OPEN_STATE
from kvstore.store.state.mvcc import range_hash
from kvstore.store.state.mvcc.schema import AUTH, lease_row
from raft.testing.loop import SECOND
from tests.sim.member.link import Link
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.scripted_cluster import join, restart, simulate, start, stop, until, voters

RIGHT = b"balance=100"
WRONG = b"balance=999"
SHORT_LOG = {"snapshot_count": 5, "snapshot_catchup_entries": 10, "snapshot_catchup_bytes": 0}


async def put(member: Member, key: bytes, value: bytes = b"") -> None:
    await Link(member.address).call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, value=value).SerializeToString(), 5)


async def read(member: Member) -> bytes:
    """Return the account's value in the member's own store, or the text of its refusal."""
    request = pb.RangeRequest(key=b"account", serializable=True).SerializeToString()
    try:
        response = await Link(member.address).call("/etcdserverpb.KV/Range", request, 5)
    except KvError as error:
        return error.message.encode()
    return pb.RangeResponse.FromString(response).kvs[0].value


async def repair(asked: Member, member: Member, source: int = 0) -> None:
    request = RepairRequest(member=member.id, source=source).SerializeToString()
    await Link(asked.address).call("/kvstore.v1.Peers/Repair", request, 10)


def has(member: Member, value: bytes) -> bool:
    return member.is_published and value in (member.server.store.get_latest(b"account") or b"")


def alarmed(member: Member) -> set[int]:
    return {alarm.memberID for alarm in member.server.alarms.active}


def rounds(world: World) -> int:
    return sum(member.server.corruption.periodic.rounds for member in world.members if member.server)


async def diverge(world: World, *members: Member) -> None:
    """Write the account, and change it behind the back of these members."""
    world.expected_errors += ["member is corrupt", "keys differ", "no majority agrees", "this member refuses clients"]
    await put(world.members[0], b"account", RIGHT)
    await until(lambda: all(has(member, RIGHT) for member in world.members))
    for member in members:
        member.rewrite(RIGHT, WRONG)


async def catch_up_by_snapshot(world: World, leader: Member, member: Member) -> None:
    """Restart a member after the log has left it behind. It copies the other follower."""
    installed = world.marks["snapshot_installed"]
    await stop(world, member)
    for _ in range(30):
        await put(leader, b"filler", bytes(500))
    await asyncio.sleep(1)
    await restart(world, member)
    assert world.marks["snapshot_installed"] == installed + 1


def test_wrong_leader_is_isolated_across_a_kill_keeps_voting_and_is_repaired() -> None:
    async def script(world: World) -> None:
        wrong, good, other = await start(world.members)
        await diverge(world, wrong)
        await until(lambda: alarmed(good) == {wrong.id} and (good.leads or other.leads))
        assert b"is corrupt: its data differs" in await read(wrong)
        with pytest.raises(KvError, match="is corrupt"):  # no header makes a client's call one of the member's own
            await Link(wrong.address).call("/etcdserverpb.KV/Txn", b"", 5, {"kvstore-stays": "true"})
        for member, errors in ((wrong, 1), (good, 0)):
            status = await Link(member.address).call("/etcdserverpb.Maintenance/Status", b"", 5)
            assert len(pb.StatusResponse.FromString(status).errors) == errors
        assert (health_alarms(wrong.server.alarms), health_alarms(good.server.alarms)) == (["CORRUPT"], [])
        with pytest.raises(KvError, match="a corrupt member provides no snapshot"):
            await wrong.server.leader_calls.answer(OPEN_STATE, OpenStateRequest(index=1).SerializeToString())
        with pytest.raises(KvError, match="differs from that of the majority"):
            await anext(wrong.server.backups.stream())
        listed = ListPeersResponse.FromString(await Link(wrong.address).call("/kvstore.v1.Peers/List", b"", 5))
        assert [peer.member.ID for peer in listed.peers if peer.standing.unfit.startswith("corrupt")] == [wrong.id]

        for member in world.members:
            member.kill(power=True)
        wrong.start()
        await until(lambda: wrong.serves)
        assert b"is corrupt" in await read(wrong)
        good.start()
        await until(lambda: good.is_published and good.leads)
        await put(good, b"with the vote of the wrong member")

        other.start()
        await until(lambda: other.is_published)
        await repair(good, wrong)
        await until(lambda: has(wrong, RIGHT) and not alarmed(wrong))
        assert await read(wrong) == RIGHT

    simulate(script)


def test_watch_leaves_a_member_that_is_found_wrong() -> None:
    async def script(world: World) -> None:
        leader, wrong, _ = await start(world.members)
        await diverge(world, wrong)
        async with Client([wrong.address, leader.address]) as client, client.watch("later") as watch:
            assert wrong.server.replica.hub.watcher_count == 1
            await until(
                lambda: leader.server.replica.hub.watcher_count == 1 and wrong.server.replica.hub.watcher_count == 0
            )
            await put(leader, b"later", b"seen")
            assert (await anext(aiter(watch))).events[0].kv.value == b"seen"

    simulate(script)


def test_two_wrong_voters_do_not_overwrite_two_good_copies_after_a_stop_has_moved_a_vote() -> None:
    async def script(world: World) -> None:
        wrong, good, stopped = await start(world.members)
        standby = await join(world)
        await stop(world, good)
        await stop(world, stopped)
        await restart(world, good, stopped)
        assert {wrong, standby} < voters(world)
        await diverge(world, wrong, standby)
        await until(lambda: alarmed(good) == {NOBODY})
        with pytest.raises(KvError, match=NO_MAJORITY.message[:50]):
            await repair(good, good)
        for member, value in ((wrong, WRONG), (standby, WRONG), (good, RIGHT), (stopped, RIGHT)):
            await put(member, b"nothing stops")
            assert await read(member) == value
            assert health_alarms(member.server.alarms) == []

        await repair(good, wrong, source=good.id)
        await until(lambda: all(has(member, RIGHT) for member in world.members) and not alarmed(good), seconds=40)

    simulate(script, settings={"voters_max": 3, "repair_from_peers": True, "initial_corrupt_check": True})


def test_wrong_only_voter_serves_until_the_operator_names_its_learner() -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world)
        await diverge(world, voter)
        await until(lambda: alarmed(voter) == {NOBODY})
        await put(voter, b"nothing stops")
        assert (await read(voter), await read(learner)) == (WRONG, RIGHT)
        with pytest.raises(KvError, match="is not another member"):
            await repair(voter, voter, source=voter.id)

        await repair(voter, voter, source=learner.id)  # the learner has no quorum meanwhile
        await until(lambda: has(voter, RIGHT) and not alarmed(voter), seconds=40)
        assert voters(world) == {voter}

    simulate(script, members=1, settings={"voters_max": 1, "repair_from_peers": True})


def test_members_that_are_wrong_in_different_keys_do_not_all_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        members = await start(world.members)
        await diverge(world)
        for member in members:
            await put(members[0], member.name.encode(), b"right of " + member.name.encode())
        await asyncio.sleep(1)
        for member in members:
            member.rewrite(b"right of " + member.name.encode(), b"wrong of " + member.name.encode())
        await until(lambda: NOBODY in alarmed(members[0]) and rounds(world), seconds=30)
        assert [await read(member) for member in members].count(RIGHT) == 2

    monkeypatch.setattr(range_hash, "RANGE_VERSIONS", 1)
    monkeypatch.setattr(periodic_check, "PART_RANGES", 1)
    simulate(script)


def test_dispute_is_settled_when_the_third_member_returns() -> None:
    async def script(world: World) -> None:
        leader, wrong, down = await start(world.members)
        await diverge(world, wrong)
        await stop(world, down)
        await until(lambda: alarmed(leader) == {NOBODY})
        await restart(world, down)
        await until(lambda: alarmed(leader) == {wrong.id})

    simulate(script)


@pytest.mark.parametrize("checks_at_start", [False, True])
def test_copy_of_a_wrong_member_is_no_second_witness(checks_at_start: bool) -> None:
    async def script(world: World) -> None:
        good, wrong, copy = await start(world.members)
        await diverge(world, wrong)
        await catch_up_by_snapshot(world, good, copy)
        assert has(copy, WRONG)
        await until(lambda: rounds(world))
        assert alarmed(good) == {NOBODY}
        for member in (copy, good):
            await stop(world, member)
            await restart(world, member)
        with pytest.raises(KvError, match=NO_MAJORITY.message[:50]):
            await repair(good, good)
        assert (alarmed(good), await read(good)) == ({NOBODY}, RIGHT)

        await repair(good, wrong, source=good.id)
        await until(lambda: all(has(member, RIGHT) for member in world.members) and not alarmed(good), seconds=60)

    settings = {"repair_from_peers": True, "initial_corrupt_check": checks_at_start, **SHORT_LOG}
    simulate(script, segment_bytes=512, settings=settings)


def test_copy_is_a_witness_once_a_round_has_confirmed_it() -> None:
    async def script(world: World) -> None:
        leader, wrong, copy = await start(world.members)
        await catch_up_by_snapshot(world, leader, copy)
        await until(lambda: rounds(world))
        await diverge(world, wrong)
        await stop(world, copy)
        await restart(world, copy)
        await until(lambda: alarmed(leader) == {wrong.id})

    simulate(script, segment_bytes=512, settings=SHORT_LOG)


def test_successor_of_a_lost_member_is_confirmed_once_that_is_removed() -> None:
    async def script(world: World) -> None:
        leader, _, lost = await start(world.members)
        await stop(world, lost)
        for _ in range(30):
            await put(leader, b"filler", bytes(500))
        await until(lambda: rounds(world) == 1)
        successor = await join(world)
        await until(lambda: rounds(world) == 2)
        assert unconfirmed_copy(successor.config.data_dir), "two witnesses are no majority of four members"
        async with Client(leader.address) as client:
            await client.member_remove(lost.id)
        await until(lambda: not unconfirmed_copy(successor.config.data_dir))

    simulate(script, segment_bytes=512, settings=SHORT_LOG)


def test_dispute_stays_open_if_snapshots_have_replaced_one_side() -> None:
    async def script(world: World) -> None:
        good, wrong, copy = await start(world.members)
        await diverge(world, wrong)
        await catch_up_by_snapshot(world, good, copy)
        await until(lambda: alarmed(good) == {NOBODY})
        await good.spawn(good.server.leadership.move_to(wrong.id))
        await catch_up_by_snapshot(world, wrong, good)
        assert all(has(member, WRONG) for member in world.members)
        before = rounds(world)
        await until(lambda: rounds(world) > before, seconds=60)
        assert alarmed(wrong) == {NOBODY}

    simulate(script, segment_bytes=512, settings=SHORT_LOG)


@pytest.mark.parametrize(
    "row", [AUTH + user_row("ann"), AUTH + role_row("staff"), AUTH + deleted_row("bob"), lease_row(7)]
)
def test_wrong_user_role_deleted_user_or_lease_is_found(row: bytes) -> None:
    async def script(world: World) -> None:
        leader, wrong, _ = await start(world.members)
        await diverge(world)
        batch = wrong.server.store.engine.batch()
        batch.put(row, bytes(16))
        wrong.server.store.write(batch)
        await until(lambda: rounds(world))
        assert alarmed(leader) == {wrong.id}

    simulate(script)


def test_call_that_waits_for_a_lock_at_a_wrong_member_leaves_the_queue() -> None:
    async def script(world: World) -> None:
        leader, wrong, _ = await start(world.members)
        await diverge(world, wrong)
        async with Client(leader.address) as client:
            await client.put("lock/holder")
            lease = (await client.lease_grant(600)).id
            request = LockRequest(name=b"lock", lease=lease).SerializeToString()
            with pytest.raises(KvError, match="is corrupt"):
                await Link(wrong.address).call("/v3lockpb.Lock/Lock", request, 30)
            await until(lambda: not leader.server.store.get_latest(b"lock/%x" % lease))

    simulate(script)


@pytest.mark.parametrize("size", [1, 3])
def test_removing_a_learner_settles_a_dispute(size: int) -> None:
    async def script(world: World) -> None:
        leader, *others = await start(world.members)
        learner = await join(world, vote_after=0.0)
        await diverge(world, others[0] if others else learner)
        if others:
            await stop(world, learner)
        await until(lambda: alarmed(leader) == {NOBODY} and rounds(world))
        if not others:
            await stop(world, learner)
        async with Client(leader.address) as client:
            await client.member_remove(learner.id)
        await until(lambda: alarmed(leader) == {member.id for member in others[:1]})

    simulate(script, members=size)


def test_rounds_follow_starts_and_the_interval_and_nothing_else() -> None:
    async def script(world: World) -> None:
        leader, follower, _ = await start(world.members)
        await until(lambda: rounds(world) == 1)
        await stop(world, follower)
        await restart(world, follower)
        await until(lambda: rounds(world) == 2)
        await asyncio.sleep(25)
        assert rounds(world) == 2
        await until(lambda: rounds(world) == 3)
        assert leader.leads

    simulate(script, settings={"corrupt_check_time": 30.0})


@pytest.mark.plain_only("it replaces a method")
def test_restart_loop_and_compactions_neither_speed_up_nor_starve_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        leader, looping, _ = await start(world.members)
        for number in range(30):
            await put(leader, b"%02d" % number)
        comparison = leader.server.corruption.comparison
        compare_part = comparison.part
        parts: list[tuple[int, int]] = []

        async def slow_part(*arguments: object, **options: object) -> object:
            began = world.loop.now
            await asyncio.sleep(0.1)
            report = await compare_part(*arguments, **options)
            parts.append((began, world.loop.now))
            return report

        comparison.part = slow_part
        async with Client(leader.address) as client:
            for _ in range(25):
                looping.kill(power=False)
                looping.start()
                await asyncio.sleep(1)
                await client.compact((await client.put("busy")).header.revision)
        assert leader.server.corruption.periodic.rounds >= 2
        assert not alarmed(leader)
        for (began, ended), (next_began, _) in pairwise(parts):
            assert next_began - ended >= periodic_check.REST * (ended - began) - SECOND // 1000

    monkeypatch.setattr(range_hash, "RANGE_VERSIONS", 1)
    simulate(script)


@pytest.mark.plain_only("it replaces a method")
def test_compaction_in_the_middle_of_a_part_repeats_it_and_hides_no_difference() -> None:
    async def script(world: World) -> None:
        leader, wrong, _ = await start(world.members)
        await diverge(world, wrong)
        hashes = leader.server.corruption.comparison._hashes
        query = hashes.query

        async def compact_first(*arguments: object) -> object:
            hashes.query = query
            async with Client(leader.address) as client:
                await client.compact((await client.put("busy")).header.revision)
            await asyncio.sleep(1)
            return await query(*arguments)

        hashes.query = compact_first
        await until(lambda: rounds(world) == 1)
        assert leader.server.store.compact_revision > 0
        assert alarmed(leader) == {wrong.id}

    simulate(script)


def test_new_leader_continues_where_the_last_round_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        leader, successor, wrong = await start(world.members)
        for number in range(10):
            await put(leader, b"b%d" % number)
        await diverge(world)
        await until(lambda: successor.server.corruption.comparison.last_key > b"b3")
        await leader.spawn(leader.server.leadership.move_to(successor.id))
        wrong.rewrite(RIGHT, WRONG)  # in the first key
        await until(lambda: successor.server.corruption.comparison.last_key > b"b9", seconds=60)
        assert not alarmed(successor)
        await until(lambda: alarmed(successor) == {wrong.id}, seconds=60)

    monkeypatch.setattr(range_hash, "RANGE_VERSIONS", 1)
    monkeypatch.setattr(periodic_check, "PART_RANGES", 1)
    monkeypatch.setattr(periodic_check, "REST", 100)
    simulate(script)


def test_member_whose_read_has_failed_does_not_read_everything_after_its_restart() -> None:
    async def script(world: World) -> None:
        leader, suspect, _ = await start(world.members)
        await diverge(world, suspect)  # a comparison that read its store would raise an alarm
        await stop(world, suspect)
        mark(suspect.config.data_dir, "a read has failed", leader.server.peers.table(), is_decided=False)
        await restart(world, suspect)
        await asyncio.sleep(60)
        assert not alarmed(leader)
        assert rounds(world) == 3  # after 5, 10 and 30 s

    simulate(script)


@pytest.mark.parametrize("is_requested", [False, True])
def test_cluster_at_the_level_of_the_last_release_keeps_its_rules(is_requested: bool) -> None:
    async def script(world: World) -> None:
        for member in world.members:
            member.config = replace(member.config, corrupt_check_time_given=is_requested)
        leader, wrong, _ = await start(world.members)
        assert leader.server.store.feature_level == levels.FLOOR
        await diverge(world, wrong)
        await asyncio.sleep(10)
        assert alarmed(leader) == ({wrong.id} if is_requested else set())
        if is_requested:
            with pytest.raises(KvError, match="corrupt cluster"):
                await put(leader, b"refused")

    simulate(script, starts_at_level_0=True, settings={"hold_feature_level": True})


def test_learner_with_a_nearly_full_disk_gets_no_vote_and_peers_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world, vote_after=1)
        await asyncio.sleep(3)
        listed = ListPeersResponse.FromString(await Link(voter.address).call("/kvstore.v1.Peers/List", b"", 5))
        assert "stays a learner: its disk is nearly full" in [peer.next for peer in listed.peers]
        await stop(world, voter)
        await restart(world, voter)
        assert learner not in voters(world)

    monkeypatch.setattr("kvstore.common.headroom.free_disk_bytes", lambda path: 1 << (20 if path.name == "m2" else 40))
    simulate(script, members=1)
