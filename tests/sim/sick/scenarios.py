"""The scenarios and their checks. Seeds take turns through SCENARIOS, with three members and then with five."""

import asyncio
import logging
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final
from unittest import mock

from structlog.testing import capture_logs

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.server.members.leader_calls import KEEP_ALIVE_LEASES
from raft.fitness.rule import Condition
from raft.testing.loop import MILLISECOND, SECOND
from raft.types import Role
from tests.sim.member.machine import simulated_machine
from tests.sim.member.member import Member
from tests.sim.member.options import draw
from tests.sim.member.world import World
from tests.sim.sick import faults
from tests.sim.sick.clients import KEY, RANGE, Clients
from tests.sim.sick.faults import HELD_SECONDS, Fault
from tests.sim.sick.programs import Programs, addresses_from, raise_feature_level

PAUSE_SECONDS_MAX: Final = 5.0
HEDGE_SECONDS: Final = 1.0  # after this time, an impatient client tries the next member
PATIENT_SECONDS: Final = 60.0


@dataclass
class Outcome:
    seed: int
    seconds: float = 0.0
    real_seconds: float = 0.0
    commits: int = 0
    hash: int = 0
    injected: Counter[str] = field(default_factory=Counter)
    marks: Counter[str] = field(default_factory=Counter)
    violation: str = ""

    @property
    def ok(self) -> bool:
        return not self.violation


async def until(condition: Callable[[], object], what: str) -> None:
    for _ in range(200):
        if condition():
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"not within 20 s: {what}")


def leader_of(world: World) -> Member:
    return max([member for member in world.members if member.leads], key=lambda member: member.term)


def condition_of(member: Member) -> Condition:
    return member.server.node.fitness.condition


async def start_members(world: World) -> None:
    for member in world.members:
        member.start()
    await until(lambda: all(member.serves and member.server.published.is_set() for member in world.members), "start")


async def start(world: World, timeout: float) -> Clients:
    await start_members(world)
    clients = Clients(world, timeout)
    clients.start()
    await asyncio.sleep(1 + world.rng.random())
    assert len(clients.served) == 4 * len(world.members), "a client was never served"
    return clients


async def one_is_sick(fault: Fault, expected: Condition, at_leader: bool, world: World) -> None:
    """Every client is served during the fault, and the leadership moves only away from the sick member."""
    clients = await start(world, HEDGE_SECONDS)
    victim = next(member for member in world.members if member.leads == at_leader)
    witness = next(member for member in world.members if member is not victim)
    await raise_feature_level(world)
    programs = Programs(world, "Python", addresses_from(world, victim))
    await asyncio.sleep(1)
    changes = witness.server.leader_changes
    victim.note("falls sick")
    with fault(world, victim):
        await asyncio.sleep(HELD_SECONDS)
        assert condition_of(victim) is expected, f"the sick member is {condition_of(victim).value}"
        assert leader_of(world) is not victim, "the sick member leads"
        await victim.link.call(RANGE, RangeRequest(key=KEY, serializable=True).SerializeToString(), 0.5)
        pause, client = clients.longest_pause()
        assert pause <= PAUSE_SECONDS_MAX, f"the {client} paused for {pause:.1f} s"
        for kind, pause in programs.longest_pauses().items():
            assert pause <= PAUSE_SECONDS_MAX, f"the Python client's {kind} paused for {pause:.1f} s"
        assert not programs.failures, programs.failures[0]
        assert not programs.lost_locks, "a lock was lost"
    await until(lambda: all(condition_of(member) is Condition.FIT for member in world.members), "recovery")
    assert witness.server.leader_changes - changes == int(at_leader), "the leader changed needlessly"
    assert clients.leases.isdisjoint(world.gone_at), "a lease was lost"


async def does_no_harm(trouble: Callable[[World, ExitStack], None], world: World) -> None:
    """No call fails and the leader stays, also while the trouble begins and ends."""
    clients = await start(world, PATIENT_SECONDS)
    term = leader_of(world).term
    with ExitStack() as stack:
        trouble(world, stack)
        await asyncio.sleep(HELD_SECONDS)
    await asyncio.sleep(5)
    assert not clients.failures, clients.failures[0]
    assert not world.gone_at, "a lease was lost"
    assert leader_of(world).term == term, "the leader changed"


def all_disks_are_slow(world: World, stack: ExitStack) -> None:
    for member in world.members:
        stack.enter_context(mock.patch.object(member, "fsync_ns", world.rng.between(150, 400) * MILLISECOND))


def only_one_disk_is_fast(world: World, stack: ExitStack) -> None:
    all_disks_are_slow(world, stack)
    next(member for member in world.members if not member.leads).fsync_ns = 0


def all_are_starved(world: World, stack: ExitStack) -> None:
    for member in world.members:
        stack.enter_context(faults.starved(world, member))


def leader_is_overloaded(world: World, stack: ExitStack) -> None:
    stack.enter_context(faults.starved(world, leader_of(world), is_computing=True))


def leader_renews_leases_slowly(world: World, stack: ExitStack) -> None:
    """An overloaded leader needs more than an election timeout for the keep-alives that followers forward."""
    methods = leader_of(world).server.leader_calls.methods
    renew = methods[KEEP_ALIVE_LEASES]

    async def renew_slowly(request: bytes) -> bytes:
        await asyncio.sleep(1.5)
        return await renew(request)

    stack.enter_context(mock.patch.dict(methods, {KEEP_ALIVE_LEASES: renew_slowly}))


def all_wait_for_a_large_entry(world: World, stack: ExitStack) -> None:
    for member in world.members:
        seconds = iter([5 if member.leads else 1.5])
        stack.enter_context(faults.before_apply(member, lambda seconds=seconds: asyncio.sleep(next(seconds, 0))))


def leader_computes_a_large_entry(world: World, stack: ExitStack) -> None:
    """Only the member of a big delete's client builds the response."""
    leader = leader_of(world)
    slices = iter(range(800))

    async def compute() -> None:
        for _ in slices:
            leader.process.be_busy(5 * MILLISECOND)
            await asyncio.sleep(0)

    stack.enter_context(faults.before_apply(leader, compute))


async def handover_fails_no_write(world: World) -> None:
    clients = await start(world, PATIENT_SECONDS)
    leader = leader_of(world)
    with faults.slow_fsync(world, leader):
        await until(lambda: not leader.leads, "the handover")
        await asyncio.sleep(10)
    failures = [failure for failure in clients.failures if failure.startswith("put")]
    assert not failures, failures[0]


async def preferred_member_is_slow(world: World) -> None:
    preferred = world.members[0]
    preferred.config = replace(preferred.config, leader_priority=5)
    await start(world, HEDGE_SECONDS)
    await until(lambda: preferred.leads, "the preferred member leads")
    term = preferred.term
    preferred.fsync_ns = 150 * MILLISECOND
    await asyncio.sleep(2 * HELD_SECONDS)
    assert leader_of(world).term == term + 1, "the leadership did not move exactly once"


async def whoever_leads_is_slow(world: World) -> None:
    await start(world, HEDGE_SECONDS)
    term = leader_of(world).term
    for _ in range(1200):
        for member in world.members:
            member.fsync_ns = 150 * MILLISECOND if member.leads else 0
        await asyncio.sleep(0.1)
    changes = max(member.term for member in world.members) - term
    assert changes <= 3 * len(world.members), f"the leader changed {changes} times"


async def failed_leader_lets_the_others_campaign(world: World) -> None:
    await start(world, HEDGE_SECONDS)
    failed = leader_of(world)
    peers = failed.server.transport.connected()
    # A connection that loses packets stays open.
    with mock.patch.object(failed.server.transport, "connected", return_value=peers), faults.cut_off(world, failed):
        await until(lambda: not failed.leads, "the leader steps down")
        await asyncio.sleep(2.3)
        assert failed.server.status().role is Role.FOLLOWER, "the failed leader campaigns as early as the others"
        await until(lambda: failed.server.status().role is not Role.FOLLOWER, "it campaigns at last")


async def only_member_has_a_hung_fsync(world: World) -> None:
    """Nobody can take over, so the lease must survive because its keep-alives are waiting."""
    await start(world, PATIENT_SECONDS)
    [member] = world.members
    for fsync_ms in (30, 25_000, 0):
        member.fsync_ns = fsync_ms * MILLISECOND
        await asyncio.sleep(1)
    await asyncio.sleep(30)
    assert not world.gone_at, "a lease was lost"


async def apply_hangs_after_a_peer_was_slow(world: World) -> None:
    """What a peer has needed for earlier entries says nothing about those that this member lacks."""
    await start(world, HEDGE_SECONDS)
    peer, victim, *_ = [member for member in world.members if not member.leads]
    seconds = iter([1.5, 1.5])
    with faults.before_apply(peer, lambda: asyncio.sleep(next(seconds, 0))):
        await asyncio.sleep(6)
    with faults.hung_apply(world, victim):
        await asyncio.sleep(3)
        assert condition_of(victim) is Condition.STALLED, "the stall was noticed late"


_SICKNESSES: Final = {
    faults.hung_apply: Condition.STALLED,
    faults.slow_fsync: Condition.SLOW,
    faults.hung_fsync: Condition.STALLED,
    faults.slow_apply: Condition.SLOW,
    faults.starved: Condition.SLOW,
    faults.cannot_send: Condition.STALLED,
    faults.cannot_receive: Condition.LEADERLESS,
    faults.cut_off: Condition.LEADERLESS,
}
_TROUBLES: Final = (
    all_disks_are_slow,
    only_one_disk_is_fast,
    all_are_starved,
    leader_is_overloaded,
    leader_renews_leases_slowly,
    all_wait_for_a_large_entry,
    leader_computes_a_large_entry,
)
SCENARIOS: Final = {
    **{
        f"{fault.__name__}_at_{role}": partial(one_is_sick, fault, expected, role == "leader")
        for fault, expected in _SICKNESSES.items()
        for role in ("leader", "follower")
    },
    **{trouble.__name__: partial(does_no_harm, trouble) for trouble in _TROUBLES},
    **{scenario.__name__: scenario for scenario in (preferred_member_is_slow, whoever_leads_is_slow)},
    "handover_fails_no_write": handover_fails_no_write,
    "failed_leader_lets_the_others_campaign": failed_leader_lets_the_others_campaign,
    "only_member_has_a_hung_fsync": only_member_has_a_hung_fsync,
    "apply_hangs_after_a_peer_was_slow": apply_hangs_after_a_peer_was_slow,
}
MARKS: Final = tuple(SCENARIOS)


def make_world(seed: int, size: int, path: Path, trace: list[str] | None = None) -> World:
    """Return a cluster with the default timeouts and no random faults."""
    calm = {"message_faults": {}, "fault_rates": {}, "clock_error": 0.0, "wrong_clock": 0, "client_loss": 0.0}
    delays = dict.fromkeys(("sync_delay", "thread_delay", "client_delay", "client_grain"), MILLISECOND)
    settings = {"heartbeat_ms": 100, "election_ms": 1000, "pre_vote": True, "voters": 0, "snapshot_count": 10_000}
    options = replace(draw(seed, 0), members=size, network_delay=500, fifo=True, **calm, **delays, **settings)
    return World(options, path, trace)


def run(seed: int, trace: list[str] | None = None) -> Outcome:
    turn, position = divmod(seed - 1, len(MARKS))
    name = MARKS[position]
    size = 5 if turn % 2 else 3
    if SCENARIOS[name] is only_member_has_a_hung_fsync:
        size = 1
    return simulate(name, SCENARIOS[name], seed, size, trace)


def simulate(
    name: str, scenario: Callable[[World], Awaitable[None]], seed: int, size: int, trace: list[str] | None
) -> Outcome:
    outcome = Outcome(seed, marks=Counter([name]))
    began = time.perf_counter()
    with (
        tempfile.TemporaryDirectory() as path,
        capture_logs(),
        mock.patch.object(logging.getLogger("raft.fitness"), "disabled", True),
        ExitStack() as stack,
    ):
        world = make_world(seed, size, Path(path), trace)
        stack.enter_context(simulated_machine(world))
        asyncio.set_event_loop(world.loop)
        try:
            world.loop.run_until_complete(scenario(world))
            assert not world.complaints, world.complaints
            assert not world.loop.errors, world.loop.errors
        except Exception as error:  # every exception is a finding
            outcome.violation = f"{name}: {error!r}"
        finally:
            for member in world.members:
                if member.process is not None:
                    member.kill(power=False)
            asyncio.set_event_loop(None)
            world.loop.bury()
    outcome.seconds = world.loop.now / SECOND
    outcome.real_seconds = time.perf_counter() - began
    outcome.commits = len(world.log)
    outcome.hash = world.hash
    return outcome
