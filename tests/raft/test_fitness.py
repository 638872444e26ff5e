"""Tests the fitness rule and its meters. tests/sim/sick runs them in whole members."""

import asyncio
import threading
from typing import Any

import pytest

from raft.fitness.delays import DelayMeter
from raft.fitness.meters import MILLISECOND, SliceCounter, Stopwatch
from raft.fitness.rule import Condition, Fitness, FitnessRule, Observation
from raft.messages import HeartbeatResponse, Vitals
from raft.runtime import Runtime
from raft.types import NO_NODE, Configuration
from tests.raft.nodes import Cluster, HandClock

WELL = Vitals(applied=10, save_ms=2, apply_ms=1, is_fit=True, hears_receiver=True)
AHEAD = WELL._replace(applied=11)


def fitness_after(peers: list[Vitals], seconds: float = 10, rule: FitnessRule | None = None, **own: Any) -> Fitness:
    """Return the fitness of member 1 after members 2, 3, ... have reported the same for a while."""
    rule = rule or FitnessRule(1000)
    usual: dict[str, Any] = {"configuration": Configuration((1, 2, 3)), "leader_id": 2, "applied": 10}
    for _ in range(round(1000 * seconds / rule.poll_ms)):
        for sender, vitals in enumerate(peers, 2):
            rule.receive(sender, vitals)
        fitness = rule.poll(Observation(**usual | own))
    return fitness


@pytest.mark.parametrize(
    ("peer", "own", "problem"),
    [
        (WELL, {"save_ms": 620}, "slow: fsync takes 620 ms"),
        (WELL, {"apply_ms": 700}, "slow: applying entries takes 700 ms"),
        (WELL, {"delay_ms": 300}, "slow: its network, CPU or disk delays messages by 300 ms"),
        (WELL._replace(delay_ms=100), {"delay_ms": 300}, ""),
        (AHEAD, {"saving_ms": 3000}, "stalled: fsync has not returned for 3 s"),
        (AHEAD, {"applying_ms": 3000}, "stalled: applying an entry has not finished for 3 s"),
        (AHEAD, {}, "stalled: it is waiting for entries or a snapshot"),
        (WELL._replace(hears_receiver=False), {}, "stalled: it does not reach the leader that the other members have"),
        (WELL._replace(is_fit=False), {"leader_id": NO_NODE}, "leaderless: it reaches no leader"),
        (WELL, {"save_ms": 99, "apply_ms": 499}, ""),
        (WELL._replace(save_ms=200), {"save_ms": 620}, ""),
        (AHEAD._replace(apply_ms=3000), {}, ""),
        (AHEAD._replace(is_fit=False), {}, ""),
    ],
)
def test_verdict(peer: Vitals, own: dict[str, int], problem: str) -> None:
    assert fitness_after([peer, peer], **own).problem == problem


@pytest.mark.parametrize(
    "configuration",
    [Configuration(()), Configuration((1,), (2, 3)), Configuration((1, 2), (3,)), Configuration((1, 2, 3, 4, 5))],
)
def test_member_is_fit_unless_a_quorum_of_voters_does_better(configuration: Configuration) -> None:
    assert fitness_after([AHEAD, AHEAD], configuration=configuration, save_ms=620) == Fitness()


def test_verdict_ends_when_a_better_peer_falls_silent() -> None:
    rule = FitnessRule(1000)
    assert fitness_after([AHEAD, AHEAD], rule=rule).successors == (2, 3)
    assert fitness_after([AHEAD], 1.2, rule) == Fitness()


@pytest.mark.parametrize("leader_id", [2, NO_NODE])
def test_recovery_does_not_wait_for_a_poll(leader_id: int) -> None:
    rule = FitnessRule(1000)
    voters = Configuration((1, 2, 3))
    stalled = fitness_after([AHEAD, AHEAD], rule=rule, leader_id=leader_id)
    assert stalled.condition is Condition.STALLED
    assert rule.recheck(Observation(configuration=voters, leader_id=leader_id, applied=10)) == stalled
    assert rule.recheck(Observation(configuration=voters, leader_id=2, applied=11)) == Fitness()


def test_short_election_timeout_does_not_make_a_pause_a_stall() -> None:
    assert fitness_after([AHEAD, AHEAD], 1.8, FitnessRule(100)) == Fitness()
    assert fitness_after([], 0.8, FitnessRule(100), leader_id=NO_NODE) == Fitness()


def test_election_is_no_sickness() -> None:
    campaigning = WELL._replace(is_fit=False)
    assert fitness_after([campaigning], 2.8, leader_id=NO_NODE).condition is Condition.FIT


def test_member_among_older_releases_is_not_isolated() -> None:
    assert fitness_after([], 2.8, leader_id=NO_NODE) == Fitness()


@pytest.mark.parametrize(("excused_ms", "expected"), [([1000] * 4, 0), ([0, 0, 1000, 0], 600)], ids=["load", "hiccup"])
def test_stopwatch_excuses_an_operation_by_the_load_at_its_time(excused_ms: list[int], expected: int) -> None:
    clock = HandClock()
    stopwatch = Stopwatch(clock, memory_ms=30_000)
    for excused in excused_ms:
        stopwatch.excused_ms = excused
        stopwatch.start()
        clock.now += 600 * MILLISECOND
        stopwatch.stop()
    stopwatch.excused_ms = 0
    assert stopwatch.repeated_ms() == expected
    assert stopwatch.repeated_ms(counts_excused=True) == stopwatch.take_longest_ms() == 600


def test_stopwatch_ignores_hiccups_and_forgets_when_idle() -> None:
    clock = HandClock()
    stopwatch = Stopwatch(clock, memory_ms=2000)
    shortest = []
    for _ in range(3):
        stopwatch.start()
        clock.now += 600 * MILLISECOND
        stopwatch.stop()
        shortest.append(stopwatch.repeated_ms())
    assert shortest == [0, 0, 600]
    stopwatch.take_longest_ms()
    clock.now += 2001 * MILLISECOND
    assert stopwatch.repeated_ms() == 0
    assert stopwatch.take_longest_ms() == 0


async def test_slice_counter_counts_no_waits_and_passes_a_cancellation_on() -> None:
    counter = SliceCounter()

    async def work() -> None:
        await asyncio.sleep(0)
        await asyncio.sleep(0.001)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()

    task = asyncio.create_task(counter.run(work()))
    await task
    assert counter.count == 1


async def test_core_ignores_vitals_as_an_older_release_decodes_them() -> None:
    async with Cluster(clock=True) as cluster:
        await cluster.settled()
        for node_id, member in cluster.members.items():
            before = member.node.status()
            member.node._running().step(HeartbeatResponse(node_id, node_id % 3 + 1, 0))
            assert member.node.status() == before


@pytest.mark.parametrize(
    ("gaps_ms", "cpu_share", "expected"),
    [
        ([900] * 2, 0.05, 700),
        ([5000], 0.05, 0),
        ([500] * 3, 0.05, 300),
        ([500] * 3 + [200] * 50, 0.05, 0),
    ],
    ids=["long", "one pause", "repeated", "long ago"],
)
def test_delay_of_reports(gaps_ms: list[int], cpu_share: float, expected: int) -> None:
    now = 0
    meter = DelayMeter(lambda: now, lambda: round(cpu_share * now), 200)
    for gap_ms in (200, 200, *gaps_ms):
        now += gap_ms * MILLISECOND
        meter.arrived(2)
    assert meter.repeated_ms() == expected
    meter.arrived(3)
    assert meter.repeated_ms() == 0, "one punctual peer shows that this member is not the cause"


@pytest.mark.parametrize(
    ("gaps_ms", "cpu_share", "expected"),
    [([300, 400, 300], 0.02, 300), ([300, 300, 200, 300, 300], 0.02, 0), ([300] * 3, 0.5, 0)],
    ids=["starved", "throttled now and then", "busy"],
)
def test_delay_of_polls(gaps_ms: list[int], cpu_share: float, expected: int) -> None:
    now = 0
    meter = DelayMeter(lambda: now, lambda: round(cpu_share * now), 200)
    for gap_ms in (200, *gaps_ms):
        now += gap_ms * MILLISECOND
        meter.polled()
    assert meter.repeated_ms() == expected
    assert meter.longest_ms() >= 200, "a peer with the same trouble must not stand out"


@pytest.mark.parametrize(("polls_per_report", "expected"), [(1, 0), (3, 400)], ids=["load", "lost packets"])
def test_busy_member_excuses_late_reports_only_if_its_polls_are_late_too(polls_per_report: int, expected: int) -> None:
    now = 0
    meter = DelayMeter(lambda: now, lambda: now // 2, 200)
    for _ in range(4):
        for _ in range(polls_per_report):
            meter.polled()
            now += 600 * MILLISECOND // polls_per_report
        meter.arrived(2)
    assert meter.repeated_ms() == expected


async def test_save_that_hangs_without_warning_does_not_freeze_the_event_loop() -> None:
    def hang_and_fail() -> None:
        assert has_loop_run.wait(60)
        raise OSError("the disk has failed")

    has_loop_run = threading.Event()
    asyncio.get_running_loop().call_soon(has_loop_run.set)
    runtime = Runtime()
    with pytest.raises(OSError, match="the disk has failed"):
        await runtime.run_briefly(hang_and_fail, 0.001)
    runtime.close()
