"""Tests the fitness rule and its meters. tests/sim/test_sick.py runs them in whole members."""

import asyncio
import threading
from typing import Any

import pytest

from raft.fitness.meters import MILLISECOND, WINDOW_POLLS, LoadMeter, SliceCounter, Stopwatch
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
        (WELL, {"save_ms": 149, "apply_ms": 499}, ""),
        (WELL._replace(save_ms=200), {"save_ms": 620}, ""),
        (AHEAD._replace(work_ms=3000), {}, ""),
        (AHEAD._replace(apply_ms=3000), {}, "stalled: it is waiting for entries or a snapshot"),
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


def test_member_stays_slow_while_a_report_is_lost() -> None:
    rule = FitnessRule(1000)
    fitness_after([WELL, WELL], rule=rule, delay_ms=300)
    assert fitness_after([WELL], 3, rule, delay_ms=300).condition is Condition.SLOW
    assert fitness_after([WELL], 4, rule, delay_ms=300) == Fitness()


@pytest.mark.parametrize(
    ("delays_ms", "excused_ms", "repeated_ms", "longest_ms"),
    [
        pytest.param([600] * 2, 0, 0, 600, id="hiccups"),
        pytest.param([600] + [0] * 10, 0, 0, 0, id="one hiccup soon fades"),
        pytest.param([600, 0] * 3, 0, 600, 600, id="repeated"),
        pytest.param([600] * 3, 1000, 0, 600, id="load"),
        pytest.param([600] * 3 + [0] * WINDOW_POLLS, 0, 0, 600, id="the peers hear of it for longer"),
        pytest.param([600] * 3 + [0] * 2 * WINDOW_POLLS, 0, 0, 0, id="long ago"),
    ],
)
def test_stopwatch(delays_ms: list[int], excused_ms: int, repeated_ms: int, longest_ms: int) -> None:
    clock = HandClock()
    stopwatch = Stopwatch(clock, expected_ms=200)
    for delay_ms in delays_ms:
        stopwatch.start()
        clock.now += (200 + delay_ms) * MILLISECOND
        stopwatch.stop()
        stopwatch.poll(excused_ms)
    assert stopwatch.repeated_ms() == repeated_ms
    assert stopwatch.longest_ms() == longest_ms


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
    ("gap_ms", "cpu_share", "excused_ms"),
    [(300, 0.5, 500), (300, 0.02, 0), (200, 0.5, 0)],
    ids=["overloaded", "starved", "busy but punctual"],
)
def test_load_is_a_late_poll_of_a_process_that_computes(gap_ms: int, cpu_share: float, excused_ms: int) -> None:
    clock = HandClock()
    meter = LoadMeter(clock, lambda: round(cpu_share * clock.now), 200)
    clock.now += gap_ms * MILLISECOND
    assert meter.poll() == excused_ms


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
