"""Tests clean stops, and the replacement and removal of machines, with whole members on simulated time."""

import asyncio
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client
from kvstore.errors import KvError
from kvstore.operations.gateway.metrics.cluster import raft_metrics
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.store.data.repair import is_marked_doubtful, mark
from raft.messages import AppendEntries
from tests.sim.member.member import Member
from tests.sim.member.tcp import Tcp
from tests.sim.member.world import World
from tests.sim.scripted_cluster import join, restart, simulate, start, stop, until, voters
from tests.support.seed import seeds
from tests.support.steady_load import LOGIN, add_users, steady_load

pytestmark = pytest.mark.slow

RANDOM_SEEDS = [first + number for first in seeds("REPLACING_SEED") for number in range(12)]


async def put(world: World) -> int:
    async with Client([member.address for member in world.members], timeout=10) as client:
        return (await client.put("key")).header.revision


def test_vote_moves_only_at_a_stop_that_would_lose_the_quorum() -> None:
    async def script(world: World) -> None:
        leader, first, second = await start(world.members)
        await join(world, zone="a")
        elsewhere = await join(world, zone="b")
        await stop(world, second)
        await restart(world, second)
        await stop(world, first)
        assert voters(world) == {leader, first, second}
        await stop(world, leader)
        await put(world)
        assert voters(world) == {leader, elsewhere, second}

    simulate(script, settings={"voters_max": 3, "zone": "a"})


@pytest.mark.parametrize("size", [1, 2, 3])
def test_learners_take_over_when_all_voters_stop_at_once(size: int) -> None:
    async def script(world: World) -> None:
        old = await start(world.members)
        for _ in old:
            await join(world)
        await stop(world, *old)
        await put(world)
        assert len(voters(world) - set(old)) == size // 2 + 1

    simulate(script, members=size)


@pytest.mark.parametrize("why", ["read replica", "no autopilot", "no replacement"])
def test_stop_moves_no_vote_and_does_not_wait(why: str) -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        await join(world, vote_after=0 if why == "read replica" else 10)
        assert await stop(world, voter) < 2
        assert voters(world) == {voter}

    settings = {"no autopilot": {"autopilot": False}, "no replacement": {"replace_after": 0}}
    simulate(script, members=1, settings=settings.get(why, {}))


def test_rolling_restart_keeps_both_voters() -> None:
    async def script(world: World) -> None:
        [founder] = await start(world.members)
        joined = await join(world, vote_after=3)
        await until(lambda: voters(world) == {founder, joined})
        for member in (joined, founder):
            await stop(world, member)
            await restart(world, member)
            await put(world)
        await until(lambda: voters(world) == {founder, joined})

    simulate(script, members=1, settings={"vote_after": 0})


@pytest.mark.long
def test_four_voters_that_were_stopped_in_turn_all_vote_again() -> None:
    async def script(world: World) -> None:
        members = await start(world.members)
        for member in members:
            await stop(world, member)
        await restart(world, *members)
        await put(world)
        await until(lambda: voters(world) == set(members))

    simulate(script, members=4, settings={"vote_after": 1, "voters_max": 3})


def test_fourth_voter_votes_again_after_a_long_absence() -> None:
    async def script(world: World) -> None:
        members = await start(world.members)
        await stop(world, members[-1])
        await asyncio.sleep(12)
        await restart(world, members[-1])
        await until(lambda: voters(world) == set(members))

    simulate(script, members=4, settings={"vote_after": 0, "replace_after": 1})


def test_stop_gives_the_vote_to_the_learner_that_has_the_log() -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        lagging, current = sorted([await join(world), await join(world)], key=lambda member: member.id)
        world.network.hold(lagging.id, (AppendEntries,))
        await stop(world, voter)
        assert voters(world) == {current}

    simulate(script, members=1)


async def make_unwell(world: World, member: Member, trouble: str) -> None:
    if trouble == "stores nothing":
        world.network.hold(member.id, (AppendEntries,))
    elif trouble == "applies nothing":
        member.delay_apply(1000)
    elif trouble == "has found corruption":
        members = member.server.peers.table()
        await stop(world, member)
        mark(member.config.data_dir, "a read has failed", members, is_decided=False)
        await restart(world, member)
    else:
        named = member.id if trouble == "has an alarm" else 0
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=named, alarm=AlarmType.CORRUPT)
        await member.link.call("/etcdserverpb.Maintenance/Alarm", alarm.SerializeToString(), 3.0)


TROUBLES = ["stores nothing", "applies nothing", "has found corruption", "has an alarm", "is in a corrupt cluster"]


@pytest.mark.parametrize("trouble", TROUBLES)
def test_restart_gives_no_vote_to_an_unwell_learner(trouble: str) -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world)
        for _ in range(50):  # the learner has nearly all of a long log
            await put(world)
        await make_unwell(world, learner, trouble)
        assert await stop(world, voter) < 12
        await restart(world, voter)
        assert voters(world) == {voter}

    simulate(script, members=1, settings={"voters_max": 1})


@pytest.mark.parametrize("trouble", TROUBLES[:4])
@pytest.mark.parametrize("occasion", ["vacancy", "lost voter"])
def test_autopilot_passes_over_an_unwell_learner(occasion: str, trouble: str) -> None:
    async def script(world: World) -> None:
        leader, follower, third = await start(world.members)
        unwell, sound = sorted([await join(world, vote_after=1) for _ in range(2)], key=lambda member: member.id)
        await make_unwell(world, unwell, trouble)
        if occasion == "vacancy":
            await leader.spawn(leader.server.membership.want_voters(4))
        else:
            world.members.remove(third)
            third.kill(power=False)
        expected = {leader, follower, sound} | ({third} if occasion == "vacancy" else set())
        await until(lambda: voters(world) == expected, seconds=30)

    simulate(script, settings={"voters_max": 3, "replace_after": 1})


@pytest.mark.parametrize("hanging", [1, 2])
def test_demotion_does_not_leave_the_quorum_to_a_voter_that_hangs(hanging: int) -> None:
    async def script(world: World) -> None:
        members = await start(world.members)
        await asyncio.sleep(5)  # in an idle cluster, all members seem to keep up
        leader = members[0]
        reachability = dict.fromkeys([member.id for member in members], True)
        world.network.hold(members[hanging].id, (AppendEntries,))

        async def demote_the_other() -> None:
            with pytest.raises(KvError, match="has not stored and applied a new log entry"):
                await leader.server.membership.roles.demote(members[3 - hanging].id, reachability)

        await leader.spawn(demote_the_other())
        await put(world)

    simulate(script)


@pytest.mark.parametrize("is_opted_out", [False, True])
def test_founder_gets_back_the_vote_that_it_lost_to_a_stop(is_opted_out: bool) -> None:
    async def script(world: World) -> None:
        [founder] = await start(world.members)
        standby = await join(world)
        for _ in range(2):  # the second start finds nothing about the stop in its memory
            await stop(world, founder)
            await restart(world, founder)
        assert voters(world) == {standby}
        await stop(world, standby)
        assert voters(world) == {standby if is_opted_out else founder}

    simulate(
        script, members=1, settings={"voters_max": 1, "vote_after": 0, "lent_vote_after": 0 if is_opted_out else 10}
    )


def test_demoted_founder_gets_no_vote_although_it_once_lost_one_to_a_stop() -> None:
    async def script(world: World) -> None:
        [founder] = await start(world.members)
        joined = await join(world)
        await stop(world, founder)
        await restart(world, founder)
        await until(lambda: voters(world) == {founder, joined}, seconds=30)
        await joined.spawn(joined.server.membership.want_voters(1))
        await until(lambda: voters(world) == {joined})
        await stop(world, founder)
        await restart(world, founder)
        await stop(world, joined)
        assert voters(world) == {joined}

    simulate(script, members=1, settings={"vote_after": 0})


def test_member_that_catches_up_by_snapshot_still_gets_back_the_vote_that_it_lost_to_a_stop() -> None:
    async def script(world: World) -> None:
        _, absent, restarted = await start(world.members)
        await join(world)
        await stop(world, absent)
        await stop(world, restarted)
        await restart(world, restarted)
        await join(world, vote_after=0)  # a later change, so that the snapshot has another configuration
        for _ in range(80):
            await put(world)
        await asyncio.sleep(10)
        snapshots = world.marks["snapshot_installed"]
        await restart(world, absent)
        assert world.marks["snapshot_installed"] > snapshots
        assert absent not in voters(world)
        for member in sorted(voters(world), key=lambda member: member.leads)[:2]:
            await stop(world, member)
        await put(world)

    small_log = {"snapshot_count": 5, "snapshot_catchup_entries": 0, "snapshot_catchup_bytes": 0}
    simulate(script, segment_bytes=512, settings={"vote_after": 0, "voters_max": 3, **small_log})


def test_suspect_voter_holds_up_neither_a_promotion_nor_the_demotion_of_a_lost_voter() -> None:
    async def script(world: World) -> None:
        leader, suspect, lost = await start(world.members)
        await make_unwell(world, suspect, "has found corruption")
        joined = await join(world, vote_after=1)
        await until(lambda: joined in voters(world))
        world.members.remove(lost)
        lost.kill(power=False)
        await leader.spawn(leader.server.membership.want_voters(3))
        await until(lambda: voters(world) == {leader, suspect, joined}, seconds=30)

    simulate(script, settings={"replace_after": 1})


def test_suspect_learner_of_a_sole_voter_keeps_its_readable_store_and_can_vote_again() -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world)
        await make_unwell(world, learner, "has found corruption")
        await stop(world, learner)
        learner.config = replace(learner.config, repair_from_peers=True)
        await restart(world, learner)
        assert not is_marked_doubtful(learner.config.data_dir)
        await stop(world, voter)
        assert voters(world) == {learner}

    simulate(script, members=1, settings={"voters_max": 1})


def test_peers_shows_the_moved_votes_without_a_leader() -> None:
    async def script(world: World) -> None:
        first, *others = await start(world.members)
        standbys = [await join(world) for _ in range(2)]
        for member in [first, *others, *standbys]:
            await stop(world, member)
        for member in (first, others[-1]):
            world.members.append(member)
            member.start()
        await until(lambda: all(member.server for member in world.members))
        await asyncio.sleep(5)
        moved = {voter.id for voter in others[-1].server.peers.voters()}
        assert moved != {voter.id for voter in first.server.peers.voters()}
        async with Client(first.address) as client:
            cluster = await client.peers()
        assert not any(peer.is_leader for peer in cluster.peers)
        assert {peer.member.id for peer in cluster.voters} == moved

    simulate(script, settings={"voters_max": 3})


def test_metrics_show_a_missing_voter() -> None:
    async def script(world: World) -> None:
        leader, _, lost = await start(world.members)
        await leader.spawn(leader.server.membership.want_voters(3))
        await stop(world, lost)
        await until(leader.server.replica.cluster.removed)
        values = {
            metric.name: metric.series[0][1]
            for metric in raft_metrics(leader.server.replica, leader.server.peers, leader.server.leadership)
        }
        assert (values["kvstore_voters"], values["kvstore_voters_wanted"]) == (2, 3)

    simulate(script, settings={"remove_after": 2})


def test_both_sides_warn_of_a_join_under_a_name_in_use() -> None:
    async def script(world: World) -> None:
        [founder] = await start(world.members)
        with capture_logs() as lines:
            joined = await join(world, name=founder.name)
            await until(lambda: joined.is_published)
            await put(world)
        warnings = [line for line in lines if "same name" in line["event"]]
        assert [(line["log_level"], line["name"], len(line["members"])) for line in warnings] == [
            ("warning", founder.name, 2)
        ] * 2

    simulate(script, members=1)


@pytest.mark.long
def test_client_of_a_learner_uses_the_voters_while_it_is_down() -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world, vote_after=0)
        async with Client(voter.address) as client:
            await add_users(client)
        async with Client(learner.address, **LOGIN) as client:
            await client.put("load/key")
            await until(lambda: client._membership._voters, seconds=20)
            await stop(world, learner)
            assert (await client.get("load/key")).header.member_id == voter.id
            await restart(world, learner)
            await asyncio.sleep(20)
            assert (await client.get("load/key")).header.member_id == learner.id

    simulate(script, members=1)


@pytest.mark.long
def test_cluster_survives_a_crash_after_every_machine_was_replaced() -> None:
    async def script(world: World) -> None:
        for old in await start(world.members):
            await join(world, vote_after=1)
            await asyncio.sleep(4)
            await stop(world, old)
        await until(lambda: voters(world) == set(world.members), seconds=60)
        world.members.pop().kill(power=False)
        await put(world)

    simulate(script, settings={"replace_after": 30, "voters_max": 3})


def test_stopping_learner_is_not_promoted() -> None:
    async def script(world: World) -> None:
        [voter] = await start(world.members)
        learner = await join(world, vote_after=1)
        await learner.spawn(learner.server.hand_over())
        await asyncio.sleep(4)
        assert voters(world) == {voter}

    simulate(script, members=1)


def test_member_that_stays_unreachable_is_removed() -> None:
    async def script(world: World) -> None:
        leader, restarted, lost = await start(world.members)
        await stop(world, restarted)
        await restart(world, restarted)
        await stop(world, lost)
        await until(leader.server.replica.cluster.removed)
        assert leader.server.replica.cluster.removed() == [lost.id]

    simulate(script, settings={"remove_after": 2})


@pytest.mark.long
@pytest.mark.parametrize("seed", RANDOM_SEEDS)
def test_cluster_that_was_stopped_in_any_order_starts_again(seed: int) -> None:
    async def script(world: World) -> None:
        rng = world.rng
        await start(world.members)
        for _ in range(rng.choice([0, 0, 1, 2, 3])):
            await join(world)
        members = list(world.members)
        for longest_gap in (0, 0.005, 0.03, 0.2, 3):
            revision = await put(world)
            stops = []
            for member in rng.sample(members, len(members)):
                stops.append(asyncio.create_task(stop(world, member)))
                await asyncio.sleep(longest_gap * rng.random())
            assert max(await asyncio.gather(*stops)) < 7
            await restart(world, *rng.sample(members, len(members)))
            assert await put(world) == revision + 1
            await until(lambda: len(voters(world)) == size)

    size = [1, 2, 3, 3, 4, 5][seed % 6]
    simulate(script, seed=seed, members=size, settings={"voters_max": size, "vote_after": 10})


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", RANDOM_SEEDS)
def test_every_machine_is_replaced_twice_under_load(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    silent: set[str] = set()  # the address of a deleted machine does not even refuse connections
    connect = Tcp.connect

    async def connect_unless_silent(tcp: Tcp, address: str, *arguments: object, **options: object) -> None:
        if address in silent:
            await asyncio.Event().wait()
        await connect(tcp, address, *arguments, **options)

    async def script(world: World) -> None:
        rng = world.rng
        endpoints = [member.address for member in await start(world.members)]
        async with Client(endpoints) as client:
            await add_users(client)
        async with asyncio.timeout(600), steady_load(rng.sample(endpoints, 3), ttl=10, pause=0.5, timeout=30):
            for _ in range(2):
                for old in rng.sample(world.members, 3):
                    await asyncio.sleep(rng.choice([8, 8, 15]))  # a client polls before all three are gone
                    async with Client(old.address, user="root", password="root") as root:
                        token = await root.member_invite()
                    await join(world, LOGIN, join_token=token)
                    await asyncio.sleep(rng.choice([0, 0, 12]))
                    await stop(world, old)
                    if rng.chance(0.7):
                        silent.add(old.address)
            await asyncio.sleep(12)  # a lease that is no longer renewed expires meanwhile

    monkeypatch.setattr(Tcp, "connect", connect_unless_silent)
    settings = [{}, {"replace_after": 3}, {"remove_after": 10}][seed % 3]
    simulate(script, seed=seed, settings={"voters_max": [3, 7][seed % 2], **settings})


def test_voter_that_returns_while_a_learner_is_tested_keeps_its_vote() -> None:
    async def script(world: World) -> None:
        leader, absent, restarted = await start(world.members)
        learner = await join(world)
        recovered = asyncio.Event()
        learner.before_apply = lambda _: recovered.wait()
        await stop(world, absent)
        stopping = asyncio.create_task(stop(world, restarted))
        await asyncio.sleep(0.5)
        await restart(world, absent)
        recovered.set()
        await stopping
        assert voters(world) == {leader, absent, restarted}

    simulate(script, settings={"voters_max": 3})
