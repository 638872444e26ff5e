"""Tests what happens to the tasks of a lost worker, and when the run timeout of an attempt starts."""

import pytest

from kvstore.common import levels
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import DELAYED, FAILED, RUNNING, WAITING, Task, TaskWorkRequest
from kvstore.queues.state.tasks.commands.losses import TASK_LOSSES, is_suspect
from tests.kvstore.queues.state.task_support import WORKER, Cluster


@pytest.fixture
async def new(cluster: Cluster) -> Cluster:
    await cluster.state.apply(FeatureLevel(level=levels.DELIVERY))
    return cluster


async def join(one: Cluster, *, reports_starts: bool = True) -> None:
    await one.state.apply(pb.LeaseGrantRequest(ID=WORKER, TTL=10))
    await one.ask(work=TaskWorkRequest(worker=WORKER, queues=["q"], capacity=5, reports_starts=reports_starts))


async def start(one: Cluster, id_: str) -> None:
    await one.ask(work=TaskWorkRequest(starting=[held(one, id_).number], is_beat=True))


async def lose(one: Cluster) -> None:
    await one.state.apply(pb.LeaseRevokeRequest(ID=WORKER))


def held(one: Cluster, id_: str):
    return one.state.applier.queues.ledger.find(id_)


async def test_only_the_task_that_kills_its_worker_is_dead_lettered(new: Cluster) -> None:
    await new.submit(*[Task(id=id_, queue="q", retries=1) for id_ in ("poison", "innocent")])
    for run in range(TASK_LOSSES + 2):
        assert new.status("poison").state != FAILED
        await new.wait(60)
        await join(new)
        assert is_suspect(held(new, "poison")) == (run >= TASK_LOSSES)
        if run >= TASK_LOSSES:
            await start(new, "poison")
        await lose(new)
    assert (new.status("poison").state, new.status("poison").attempt) == (FAILED, TASK_LOSSES + 2)
    await join(new)
    assert await new.fail(held(new, "innocent")) == DELAYED  # the innocent task still has its retry


async def test_a_task_without_retries_starts_at_most_once(new: Cluster) -> None:
    await new.submit(Task(id="a", queue="q", retries=0))
    for _ in range(5):
        await join(new)
        await lose(new)
        assert (new.status("a").state, new.status("a").attempt) == (WAITING, 0)
    await join(new)
    await start(new, "a")
    await lose(new)
    assert new.status("a").state == FAILED


async def test_run_timeout_begins_when_the_worker_first_reports_the_start(new: Cluster) -> None:
    await new.submit(Task(id="a", queue="q", run_timeout_ms=2000))
    await join(new)
    await new.wait(60)
    for _ in range(2):
        assert new.status("a").state == RUNNING
        await start(new, "a")
        await new.wait(1.5)
    assert new.status("a").error == "the attempt took longer than 2 s"


async def test_release_with_a_delay_records_its_reason_and_uses_no_attempt(new: Cluster) -> None:
    await new.submit(Task(id="a", queue="q", retries=0))
    await join(new)
    assert await new.fail(held(new, "a"), is_released=True, delay_ms=5000) == DELAYED
    await new.wait(4)
    assert (new.status("a").state, new.status("a").error) == (DELAYED, "oh")
    await new.wait(1)
    assert (new.status("a").attempt, held(new, "a").task.releases) == (1, 1)
    assert await new.fail(held(new, "a"), is_released=True, delay_ms=2**64 - 1) == DELAYED


async def test_lost_worker_that_reports_no_starts_uses_up_an_attempt(new: Cluster) -> None:
    await new.submit(Task(id="a", queue="q", retries=0))
    await join(new, reports_starts=False)
    await lose(new)
    assert new.status("a").state == FAILED


async def test_start_reports_and_release_delays_are_ignored_below_their_feature_level(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q", retries=0))
    await join(cluster)
    assert await cluster.fail(held(cluster, "a"), is_released=True, delay_ms=5000) == WAITING
    await lose(cluster)
    assert cluster.status("a").state == FAILED
