"""Tests the fitness rule in whole members, with one fault at a time, so that the clients' pauses have a bound.

The clusters have three and five members. At each member, a raw client puts, gets, watches and renews a lease. Calls
move to the next member after a second, and streams only when they are closed. Under the first fault below, programs
with the real client run too, and none of their calls may fail. `python -m tests.sim.mutants H-` breaks the rule in
sixteen ways.

Each fault is followed by what must hold.

- The leader or a follower has a slow or hung fsync, a slow or hung apply, no CPU time, a cut in either direction or
  both: No client pauses for more than 5 s, no lease is lost, and the leadership moves only away from the sick member.
- All disks are slow, or all but one; all members lack CPU time; the leader is overloaded; a large entry: The leader
  stays, and no call is refused.
- An apply hangs 3 s after a peer was slow: The member is stalled within 3 s.
- A slow leader hands over: No write fails.
- The only member has a hung fsync: No lease is lost.
- The leader loses its quorum: It campaigns later than the others.
- The preferred leader is slow; whoever leads is slow: The leadership moves once; it moves less and less often.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import KvError
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.membership.leader_calls import KEEP_ALIVE_LEASES
from raft.fitness.rule import Condition
from raft.testing.loop import MILLISECOND
from raft.types import Entry, Role
from tests.sim.member.faults.sicknesses import Sickness, hung_apply, hung_fsync, slow_apply, slow_fsync, starved
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.probes import TTL, Probes
from tests.sim.scripted_cluster import simulate, start, until
from tests.support.seed import seeds, tries_all

FAULT_SECONDS = 30 if tries_all() else TTL + 3  # a lease that is not renewed expires during the fault
PAUSE_SECONDS_MAX = 5.0
IMPATIENT_SECONDS = 1.0  # after this time, a raw client tries the next member
PATIENT_SECONDS = 60.0

Run = Callable[[Callable[[World], Awaitable[None]]], object]


@pytest.fixture(params=[pytest.param(3, marks=pytest.mark.slow), pytest.param(5, marks=pytest.mark.long)])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs a script with three members that sync on the event loop, and with five that do so in a thread."""
    sync = "inline" if request.param == 3 else "thread"
    return partial(simulate, seed=seeds("SICK_SEED")[-1], members=request.param, settings={"sync": sync})


def long(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


def condition_of(member: Member) -> Condition:
    return member.server.node.fitness.condition


async def start_with_clients(world: World, timeout: float) -> tuple[list[Member], Probes]:
    members = await start(world.members)
    clients = Probes(world)
    for member in members:
        await clients.add_raw_clients(member, timeout)
    await asyncio.sleep(1 + world.rng.random())
    assert max(clients.longest_pauses().values()) < 1
    return members, clients


# One member is sick


async def cut(world: World, links: list[tuple[int, int]], seconds: float) -> None:
    world.network.cut(links)
    await asyncio.sleep(seconds)
    world.network.mend(links)


async def cannot_send(world: World, member: Member, seconds: float) -> None:
    await cut(world, [(member.id, other.id) for other in world.members if other is not member], seconds)


async def cannot_receive(world: World, member: Member, seconds: float) -> None:
    await cut(world, [(other.id, member.id) for other in world.members if other is not member], seconds)


async def cut_off(world: World, member: Member, seconds: float) -> None:
    await asyncio.gather(cannot_send(world, member, seconds), cannot_receive(world, member, seconds))


CONDITIONS = {
    hung_apply: Condition.STALLED,
    slow_fsync: Condition.SLOW,
    hung_fsync: Condition.STALLED,
    slow_apply: Condition.SLOW,
    starved: Condition.SLOW,
    cannot_send: Condition.STALLED,
    cannot_receive: Condition.LEADERLESS,
    cut_off: Condition.LEADERLESS,
}
IN_CI = (hung_apply, slow_fsync, cut_off)


@pytest.mark.parametrize("role", ["leader", long("follower")])
@pytest.mark.parametrize("sickness", [each if each in IN_CI else long(each) for each in CONDITIONS])
def test_clients_are_served_while_a_member_is_sick(run: Run, sickness: Sickness, role: str) -> None:
    async def script(world: World) -> None:
        (leader, follower, witness, *_), clients = await start_with_clients(world, IMPATIENT_SECONDS)
        victim = leader if role == "leader" else follower
        programs = Probes(world)
        programs.add_programs(victim)
        await asyncio.sleep(1)
        changes = witness.server.leadership.changes

        fault = asyncio.create_task(sickness(world, victim, FAULT_SECONDS + 1))
        await asyncio.sleep(FAULT_SECONDS)
        assert condition_of(victim) is CONDITIONS[sickness]
        assert any(member.leads and member.term >= victim.term for member in world.members if member is not victim)
        local_read = RangeRequest(key=b"key", serializable=True)
        await victim.link.call("/etcdserverpb.KV/Range", local_read.SerializeToString(), 0.5)
        pauses = clients.longest_pauses() | programs.longest_pauses()
        assert max(pauses.values()) <= PAUSE_SECONDS_MAX, pauses
        assert not programs.failures

        await fault
        await until(lambda: all(condition_of(member) is Condition.FIT for member in world.members), seconds=20)
        assert witness.server.leadership.changes - changes == int(victim is leader), "the leader changed needlessly"
        assert clients.leases.isdisjoint(world.gone_at), "a lease was lost"

    run(script)


def test_handover_fails_no_write(run: Run) -> None:
    async def script(world: World) -> None:
        (leader, *_), clients = await start_with_clients(world, PATIENT_SECONDS)
        await slow_fsync(world, leader, FAULT_SECONDS)
        assert not leader.leads
        assert not [failure for failure in clients.failures if failure.startswith("put")]

    run(script)


def test_stall_is_noticed_in_time_after_a_peer_was_slow(run: Run) -> None:
    """What a peer has needed for earlier entries says nothing about those that this member lacks."""

    async def script(world: World) -> None:
        (_, peer, victim, *_), _ = await start_with_clients(world, IMPATIENT_SECONDS)
        delays = iter([1.5, 1.5])
        peer.before_apply = lambda _: asyncio.sleep(next(delays, 0))
        await asyncio.sleep(6)
        await hung_apply(world, victim, 3)
        assert condition_of(victim) is Condition.STALLED

    run(script)


def test_failed_leader_lets_the_others_campaign_first(run: Run) -> None:
    async def script(world: World) -> None:
        (failed, *_), _ = await start_with_clients(world, IMPATIENT_SECONDS)
        peers = failed.server.replica.transport.connected()
        failed.server.replica.transport.connected = lambda: peers  # a connection that loses packets stays open
        world.loop.root.spawn(cut_off(world, failed, 60))
        await until(lambda: not failed.leads)
        await asyncio.sleep(2.3)
        assert failed.role is Role.FOLLOWER
        await until(lambda: failed.role is not Role.FOLLOWER)

    run(script)


@pytest.mark.long
def test_leadership_does_not_return_to_a_slow_preferred_member(run: Run) -> None:
    async def script(world: World) -> None:
        preferred = world.members[0]
        preferred.config = replace(preferred.config, leader_priority=5)
        await start_with_clients(world, IMPATIENT_SECONDS)
        await until(lambda: preferred.leads, seconds=20)
        term = preferred.term
        preferred.fsync_ns = 150 * MILLISECOND
        await asyncio.sleep(60)
        assert max(member.term for member in world.members) == term + 1

    run(script)


@pytest.mark.long
def test_handovers_back_off_if_whoever_leads_is_slow(run: Run) -> None:
    async def script(world: World) -> None:
        (leader, *_), _ = await start_with_clients(world, IMPATIENT_SECONDS)
        term = leader.term
        for _ in range(1200):
            for member in world.members:
                member.fsync_ns = 150 * MILLISECOND if member.leads else 0
            await asyncio.sleep(0.1)
        assert max(member.term for member in world.members) - term <= 3 * len(world.members)

    run(script)


@pytest.mark.slow
def test_lease_survives_a_hung_fsync_of_the_only_member() -> None:
    """Nobody can take over, so the lease must survive because its keep-alives are waiting."""

    async def script(world: World) -> None:
        [member], _ = await start_with_clients(world, PATIENT_SECONDS)
        await hung_fsync(world, member, 25)
        await asyncio.sleep(8)
        assert not world.gone_at

    simulate(script, members=1)


def test_stale_plan_promotes_nobody_after_a_voter_and_the_learner_have_frozen() -> None:
    async def script(world: World) -> None:
        async def promote() -> None:
            with pytest.raises(KvError, match="does not respond"):
                await asyncio.wait_for(roles.promote(learner.id), 30)

        leader, learner, voter, _ = await start(world.members)
        roles = leader.server.membership.roles
        await until(lambda: all(leader.server.peers.is_connected(member.id) for member in world.members))
        await leader.spawn(roles.demote(learner.id, {member.id: True for member in world.members}))
        await asyncio.sleep(1)
        learner.process.pause()
        voter.process.pause()
        await leader.spawn(promote())
        await asyncio.sleep(3)
        assert leader.leads

    simulate(script, members=4, settings={"autopilot": False})


# No other leader would do better. Each of these troubles gets the members with the leader first.


async def all_disks_are_slow(world: World, members: list[Member]) -> None:
    for member in members:
        member.fsync_ns = world.rng.between(150, 400) * MILLISECOND
    await asyncio.sleep(FAULT_SECONDS)
    for member in members:
        member.fsync_ns = 0


async def only_one_disk_is_fast(world: World, members: list[Member]) -> None:
    await all_disks_are_slow(world, members[:-1])


async def all_are_starved(world: World, members: list[Member]) -> None:
    await asyncio.gather(*[starved(world, member, FAULT_SECONDS) for member in members])


async def leader_is_overloaded(world: World, members: list[Member]) -> None:
    await starved(world, members[0], FAULT_SECONDS, is_computing=True)


async def leader_renews_leases_slowly(world: World, members: list[Member]) -> None:
    """An overloaded leader needs more than an election timeout for the keep-alives that followers forward."""
    methods = members[0].server.leader_calls.methods
    renew = methods[KEEP_ALIVE_LEASES]

    async def renew_slowly(request: bytes) -> bytes:
        await asyncio.sleep(1.5)
        return await renew(request)

    with patch.dict(methods, {KEEP_ALIVE_LEASES: renew_slowly}):
        await asyncio.sleep(FAULT_SECONDS)


async def all_wait_for_a_large_entry(world: World, members: list[Member]) -> None:
    for member in members:
        member.delay_apply(5 if member.leads else 1.5)
    await asyncio.sleep(FAULT_SECONDS / 2)


async def leader_computes_a_large_entry(world: World, members: list[Member]) -> None:
    """Only the member of a big delete's client builds the response."""
    leader = members[0]

    async def compute(entries: list[Entry]) -> None:
        leader.before_apply = None
        for _ in range(800):
            leader.process.be_busy(5 * MILLISECOND)
            await asyncio.sleep(0)

    leader.before_apply = compute
    await asyncio.sleep(FAULT_SECONDS / 2)


@pytest.mark.parametrize(
    "trouble",
    [
        all_disks_are_slow,
        long(only_one_disk_is_fast),
        long(all_are_starved),
        long(leader_is_overloaded),
        leader_renews_leases_slowly,
        all_wait_for_a_large_entry,
        leader_computes_a_large_entry,
    ],
)
def test_leader_stays_and_no_call_fails(run: Run, trouble: Callable[[World, list[Member]], Awaitable[None]]) -> None:
    async def script(world: World) -> None:
        members, clients = await start_with_clients(world, PATIENT_SECONDS)
        leader = members[0]
        term = leader.term
        await trouble(world, members)
        await asyncio.sleep(5)
        assert not clients.failures
        assert not world.gone_at, "a lease was lost"
        assert (leader.leads, leader.term) == (True, term)

    run(script)
