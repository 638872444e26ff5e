"""Keys take turns, a queue can limit each key, and a submission can debounce."""

import os
from pathlib import Path
from random import Random

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, DONE, FAILED, WAITING, Task, TaskCommand
from kvstore.queues.state.tasks import tasks as task_state
from kvstore.queues.state.tasks.commands import key_limits
from kvstore.queues.state.tasks.ledger import queue_state
from kvstore.queues.state.tasks.ledger.storage import all_rows
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.queues.state.task_keys_model import Model
from tests.kvstore.queues.state.task_support import Cluster, put
from tests.support.seed import tiered


@pytest.fixture
async def keyed(cluster: Cluster) -> Cluster:
    await cluster.state.apply(FeatureLevel(level=levels.TASK_KEYS))
    return cluster


def tasks_of(key: str, count: int, **options) -> list[Task]:
    return [Task(id=f"{key}{number}", queue="q", key=key, **options) for number in range(count)]


def edit(id_: str, **options) -> Task:
    return Task(id=id_, queue="q", unique_key="page", debounce=True, **options)


def running(cluster: Cluster) -> dict:
    return {attempt.task_id: attempt for attempt in cluster.state.applier.queues.ledger.running.values()}


async def set_limit(cluster: Cluster, limit: int) -> None:
    await cluster.ask(set_queue={"name": "q", "key_concurrency": limit})


async def drain(cluster: Cluster) -> list[str]:
    """Complete tasks until none is running, and return their ids in order."""
    ids = []
    while attempts := running(cluster):
        ids.append(next(iter(attempts)))
        await cluster.complete(attempts[ids[-1]])
    return ids


def assert_nothing_is_left(cluster: Cluster) -> None:
    rows = TaskRows(cluster.state.store)
    assert [row for kind in b"KWwUudp" for row in all_rows(rows, bytes([kind]))] == []
    assert count_totals(rows).bytes == cluster.state.store.task_bytes


def random_task(rng: Random, id_: str) -> Task:
    task = Task(id=id_, queue="q", key=rng.choice(["", "", "a", "a", "a", "b", "c"]), retries=1000)
    task.priority = rng.choice([0, 0, 0, 3])
    task.delay_ms = rng.choice([0, 0, 0, 2000])
    if rng.random() < 0.4:
        task.unique_key = rng.choice(["x", f"of {task.key}"])
        task.debounce = True
        task.debounce_max_ms = rng.choice([0, 1000])
    return task


async def random_step(cluster: Cluster, model: Model, rng: Random) -> None:
    """Do the same to the cluster and to the model, while the worker takes no tasks."""
    attempts = list(running(cluster).values())
    queued = model.in_state(WAITING, DELAYED)
    match rng.choice(["submit", "submit", "repeat", "complete", "fail", "retry", "cancel", "limit", "wait"]):
        case "submit":
            tasks = [random_task(rng, f"t{len(model.jobs) + number}") for number in range(rng.randint(1, 4))]
            assert (await cluster.submit(*tasks, txn=put(b"k"))).txn.succeeded
            for task in tasks:
                model.submit(task)
        case "repeat" if queued:
            assert (await cluster.submit(rng.choice(queued).task)).repeated
        case "complete":
            for attempt in rng.sample(attempts, len(attempts) * 2 // 3):
                await cluster.complete(attempt)
                model.finish(model.jobs[attempt.task_id], DONE)
        case "fail" if attempts:
            await cluster.fail(attempts[0], is_final=True)
            model.finish(model.jobs[attempts[0].task_id], FAILED)
        case "retry":
            for attempt in attempts[:2]:
                delay_ms = rng.choice([0, 1000])
                await cluster.fail(attempt, delay_ms=delay_ms, is_released=rng.random() < 0.5)
                model.jobs[attempt.task_id].due_ms = model.now_ms + delay_ms
                model.enqueue(model.jobs[attempt.task_id])
        case "cancel" if queued:
            job = rng.choice(queued)
            await cluster.ask(cancel={"id": job.task.id})
            model.finish(job, CANCELLED)
        case "limit":
            model.limit = rng.randrange(4)
            await set_limit(cluster, model.limit)
            await cluster.wait(0)
        case "wait":
            await cluster.wait(1)
            model.pass_time(1000)


@pytest.mark.parametrize("seed", tiered(range(int(os.environ.get("WILD", "6"))), in_ci=2))
async def test_random_requests_follow_the_model(keyed: Cluster, seed: int, monkeypatch) -> None:
    monkeypatch.setattr(queue_state, "WINDOW", 1)
    rng = Random(seed)
    model = Model(keyed.state.time // MILLISECOND)
    for _ in range(200):
        if rng.random() < 0.2:
            keyed.state.applier.queues.ledger.load()  # as after a restart
        await random_step(keyed, model, rng)

        free_slots = rng.choice([0, 0, 0, 1, 2])
        keyed.assigned.clear()
        await keyed.work(len(running(keyed)) + free_slots)
        await keyed.work(0)
        expected = [model.start_next() for _ in range(free_slots)]
        assert [attempt.task_id for attempt in keyed.assigned] == list(filter(None, expected))
        for job in model.unfinished():
            status = keyed.status(job.task.id)
            assert (status.state, status.waits_for_key) == (job.state, model.waits_for_key(job))
        assert keyed.state.applier.queues.ledger.queues["q"].unfinished_count == len(model.unfinished())

    assert_index_matches(keyed.state.store)
    await keyed.work(3)
    await keyed.wait(10)
    assert sorted(await drain(keyed)) == sorted(job.task.id for job in model.unfinished())
    assert_nothing_is_left(keyed)


async def test_tasks_from_before_the_upgrade_share_one_turn(cluster: Cluster) -> None:
    await cluster.state.apply(FeatureLevel(level=levels.TASK_KEYS - 1))
    await cluster.submit(*tasks_of("", 3))
    await set_limit(cluster, 1)  # an older member forwards the field, but does not apply it
    assert cluster.state.applier.queues.ledger.queues["q"].row.key_concurrency == 0
    await cluster.state.apply(FeatureLevel(level=levels.TASK_KEYS))
    await cluster.submit(*tasks_of("a", 3), *tasks_of("b", 1))
    await cluster.work()
    assert await drain(cluster) == ["0", "a0", "b0", "1", "a1", "2", "a2"]


@pytest.mark.long
async def test_another_key_gets_one_of_the_next_two_slots_behind_100_000_tasks(keyed: Cluster) -> None:
    backlog = tasks_of("a", 100_000)
    await keyed.work()
    for first in range(0, len(backlog), 1000):
        await keyed.submit(*backlog[first : first + 1000])
    await keyed.submit(*tasks_of("b", 1))
    for _ in range(3):
        await keyed.complete(keyed.assigned[-1])
    assert [attempt.task_id for attempt in keyed.assigned] == ["a0", "a1", "b0", "a2"]


async def test_a_suspended_run_counts_for_its_key_and_is_not_replaced(keyed: Cluster) -> None:
    await set_limit(keyed, 1)
    await keyed.work(5)
    await keyed.submit(edit("run", key="a", is_workflow=True))
    await keyed.fail(keyed.assigned[0], is_released=True, suspension={"until_ms": 105_000})
    await keyed.submit(*tasks_of("a", 1), edit("again", key="a"))
    assert not running(keyed)
    await keyed.wait(5)
    assert await drain(keyed) == ["run", "a0", "again"]


async def test_a_change_of_the_limit_takes_bounded_steps(keyed: Cluster, monkeypatch) -> None:
    await keyed.submit(*[task for key in "abcdefg" for task in tasks_of(key, 2)])
    await keyed.work(7)
    monkeypatch.setattr(task_state, "STARTS_MAX", 4)
    monkeypatch.setattr(key_limits, "STEP_MAX", 3)
    ledger = keyed.state.applier.queues.ledger
    await set_limit(keyed, 1)
    await keyed.submit(*tasks_of("z", 1))
    await keyed.work(20)
    assert (ledger.queues["q"].row.behind, len(ledger.running)) == (4, 7)
    assert ledger.unblocked_queues(keyed.state.time) == ["q"]
    await keyed.wait(0)
    assert (ledger.queues["q"].row.behind, len(ledger.running)) == (7, 8)

    await set_limit(keyed, 0)
    for expected in (11, 14, 15):
        await keyed.wait(0)
        assert len(ledger.running) == expected


async def test_a_key_can_use_all_priorities(keyed: Cluster) -> None:
    tasks = [Task(id=f"{priority:0100}", queue="q", key="a", priority=priority) for priority in range(256)]
    await keyed.submit(*tasks)
    await keyed.work(256)
    assert await drain(keyed) == [task.id for task in reversed(tasks)]
    assert_nothing_is_left(keyed)


async def test_a_late_copy_of_a_replaced_submission_does_nothing(keyed: Cluster) -> None:
    await keyed.submit(edit("old"), txn=put(b"page"))
    await keyed.submit(edit("new"), txn=put(b"page"))
    assert (await keyed.submit(edit("old"), txn=put(b"page"))).repeated
    assert (keyed.status("old").error, keyed.status("new").state) == ("replaced by the task new", WAITING)


async def test_pruning_keeps_the_chosen_id_of_a_replaced_task(keyed: Cluster) -> None:
    await keyed.submit(edit("old", payload=bytes(1000)), edit("new"))
    await keyed.ask(prune={"ids": ["old"]})
    assert (await keyed.submit(edit("old"))).repeated
    assert keyed.status("old").is_pruned
    assert isinstance(await keyed.ask(retry={"id": "old"}), KvError)
    assert_index_matches(keyed.state.store)
    await keyed.work()
    assert await drain(keyed) == ["new"]
    assert_nothing_is_left(keyed)
    await keyed.wait(100_000)
    assert keyed.state.store.task_bytes == 0


@pytest.mark.parametrize("is_workflow", [False, True])
@pytest.mark.parametrize("has_heir", [False, True])
async def test_an_edit_waits_for_its_cancelled_duplicates(keyed: Cluster, is_workflow: bool, has_heir: bool) -> None:
    await keyed.work(5)
    await keyed.submit(edit("first", is_workflow=is_workflow))
    await keyed.ask(cancel={"id": "first"})
    await keyed.submit(Task(id="plain", queue="q", unique_key="page"))
    if has_heir:
        await keyed.submit(edit("heir"))
    await keyed.ask(cancel={"id": "plain"})
    await keyed.submit(edit("last"))
    assert list(running(keyed)) == ["first", "plain"]
    await keyed.complete(running(keyed)["plain"])
    assert list(running(keyed)) == ["first"]
    assert await drain(keyed) == ["first", "last"]
    assert_nothing_is_left(keyed)


async def test_the_last_edit_runs_last_when_a_cancelled_run_is_submitted_again(keyed: Cluster) -> None:
    await keyed.work()
    await keyed.submit(edit("run", is_workflow=True))
    await keyed.work(0)
    await keyed.ask(cancel={"id": "run"})
    await keyed.submit(edit("run", is_workflow=True), edit("older"))
    await keyed.fail(keyed.assigned[0], is_cancelled=True)
    await keyed.submit(edit("newest"))
    await keyed.work()
    assert (await drain(keyed))[-1] == "newest"


@pytest.mark.parametrize("key", ["", "a"])
async def test_steady_edits_get_through_a_backlog(keyed: Cluster, key: str) -> None:
    options = {"key": key, "delay_ms": 2000, "debounce_max_ms": 3000}
    for number in range(3):
        await keyed.submit(edit(f"early{number}", **options))
        await keyed.wait(1)
    await keyed.submit(*tasks_of(key, 1))
    edits = [TaskCommand(submit={"tasks": [edit(f"late{number}", **options)]}) for number in range(3)]
    await keyed.state.apply(*edits)
    await keyed.work()
    assert await drain(keyed) == ["late2", f"{key}0"]
    assert_nothing_is_left(keyed)


@pytest.mark.parametrize("way", ["snapshot", "backup"])
async def test_keys_survive_a_copy(keyed: Cluster, tmp_path: Path, way: str) -> None:
    await set_limit(keyed, 1)
    await keyed.work()
    await keyed.submit(edit("first", key="a"), edit("second", key="a"), *tasks_of("a", 2), *tasks_of("b", 2))
    if way == "backup":
        await save(keyed.state.store, tmp_path / "file")
        load_into_folder(tmp_path / "file", tmp_path / "copy")
    copy = Cluster(tmp_path / "copy")
    if way == "snapshot":
        keyed.state.store.engine.freeze(tmp_path / "frozen")
        copy.state.store.swap(MvccStore.open(tmp_path / "frozen")).close()
    copy.state.sequence = keyed.state.sequence
    assert copy.status("a0").waits_for_key
    assert await drain(copy) == ["first", "a0", "b0", "a1", "b1", "second"]
    copy.state.close()
