"""Periodic jobs miss no change, and do their work as punctually as if they polled. All times are simulated."""

import asyncio
import math
from collections.abc import Callable
from itertools import pairwise
from unittest.mock import patch

import pytest

from kvstore.client import Client
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.store.periodic import Changes, Pause
from raft.testing.loop import SimLoop
from tests.sim.costs.cluster import Cluster, simulate
from tests.sim.costs.counting import count

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("changed_at", "quiet_interval", "next_step_at"),
    [(1.2, math.inf, 2), (6.5, math.inf, 7), (2.5, 5, 3), (60, 5, 5)],
    ids=["during a step", "during the pause", "before the quiet beat", "after the quiet beat"],
)
def test_step_follows_a_change(changed_at: float, quiet_interval: float, next_step_at: float) -> None:
    loop = SimLoop()
    changes = Changes()

    async def job() -> None:
        pause = Pause(changes)
        await pause.wait(1, quiet_interval)
        await asyncio.sleep(0.4)
        await pause.wait(1, quiet_interval)

    loop.call_at(changed_at, changes.notify)
    loop.run_until_complete(job())
    assert loop.time() == pytest.approx(next_step_at)
    loop.bury()


async def check_becomes_true(condition: Callable[[], bool], seconds: float) -> None:
    await asyncio.sleep(seconds - 0.01)
    assert not condition()
    await asyncio.sleep(0.13)
    assert condition()


def test_idle_cluster_meets_its_deadlines() -> None:
    async def scenario(cluster: Cluster) -> None:
        server = cluster.leader.server
        async with Client(cluster.leader.address) as client:
            for seconds in (0.2, 3.4, 3.4):
                await client.put("key", "value", ttl=seconds)
                await check_becomes_true(lambda: server.store.get_latest(b"key") is None, seconds)
                await client.tasks.submit([Task(queue="q", delay_ms=round(1000 * seconds))])
                await check_becomes_true(lambda: not server.tasks.ledger.queues["q"].row.delayed, seconds)

            await client.put("key", "value", ttl=3)
            await asyncio.sleep(1)
            cluster.leader.spawn(server.node.transfer_leadership())
            await check_becomes_true(lambda: server.store.get_latest(b"key") is None, 2)
            assert not server.replica.leads

    simulate(scenario)


@pytest.mark.plain_only("compiled methods cannot be patched")
def test_leader_survives_an_error_in_the_search_for_timers() -> None:
    async def scenario(cluster: Cluster) -> None:
        server = cluster.leader.server
        async with Client(cluster.leader.address) as client:
            await client.tasks.submit([Task(queue="q", delay_ms=5000)])
            cluster.expected_errors.append("could not find the timers")
            with patch.object(Ledger, "unblocked_queues", autospec=True) as search:
                search.side_effect = lambda _, now: [] if now <= server.replica.log_time() else 1 / 0
                await asyncio.sleep(2)
            await check_becomes_true(lambda: not server.tasks.ledger.queues["q"].row.delayed, 3)

    simulate(scenario)


def test_fitness_polls_keep_their_pace_under_reads_and_return_to_the_heartbeats() -> None:
    async def scenario(cluster: Cluster) -> None:
        polls: list[list[float]] = [[] for _ in cluster.members]
        for times, member in zip(polls, cluster.members, strict=True):
            member.server.node.on_fitness.append(lambda _, times=times: times.append(cluster.loop.time()))
        async with Client(cluster.leader.address) as client:
            for _ in range(100):
                await client.get("key")  # its read round is a heartbeat
                await asyncio.sleep(0.03)
        await asyncio.sleep(1)
        for times in polls:
            gaps = [after - before for before, after in pairwise(times)]
            assert max(gaps) < 0.206
            assert sum(gaps) == pytest.approx(0.2 * len(gaps), abs=0.101)

        await asyncio.sleep(3)
        for cost in (await count(cluster, lambda: asyncio.sleep(0.5), 1)).values():
            assert not cost.functions["raft.fitness.monitor:FitnessMonitor._on_timer"]

    simulate(scenario)
