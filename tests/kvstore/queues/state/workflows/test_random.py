"""Applies random and often senseless workflow commands. Apply must never raise, and no run may miss a wake-up."""

import os
from contextlib import suppress
from random import Random

import pytest

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.tasks_pb2 import DELAYED, FAILED, RUNNING, WAITING, Task, TaskCommand
from kvstore.queues.services.tasks.new_tasks import prepare_tasks
from kvstore.queues.state.tasks.ledger.refusals import untried_workers
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.tables import journals
from tests.kvstore.queues.state.task_support import WORKER, ack
from tests.kvstore.queues.state.workflows.support import DAY, NEVER_TRUE, Kind, increment, run, signal
from tests.support.seed import tiered

IDS = "abcdef"
WORKERS = (WORKER, 6, 7)
OPTIONS = {
    "then": IDS,
    "waits_for": [1],
    "unique_key": ["u"],
    "key": ["k"],
    "retries": [0, 1],
    "payload": [bytes(9000)],
    "on_failure": [run("", deadline_ms=1500)],
    **dict.fromkeys(("delay_ms", "keep_ms", "start_timeout_ms", "run_timeout_ms", "deadline_ms"), (1, 1500)),
}


def some_task(rng):
    while True:
        options = {name: rng.choice(of) for name, of in OPTIONS.items() if rng.random() < 0.1}
        task = Task(id=rng.choice(IDS), queue="q", is_workflow=rng.random() < 0.9, **options)
        if rng.random() < 0.2:
            task.MergeFrom(Task(unique_key="u", debounce=True))
        with suppress(KvError):
            prepare_tasks([task])
            return task


def some_txn(rng):
    ops = [signal(rng.choice(IDS), data=bytes(rng.choice([0, 9000]))) for _ in range(rng.choice([0, 0, 1, 2]))]
    return KeysTxnRequest(compare=NEVER_TRUE * (rng.random() < 0.1), success=[increment(), *ops], failure=ops)


def steps(runs, rng, seen):
    """Yield the possible requests. `seen` gets the last entry that each run had read when it was suspended."""
    yield lambda: runs.start_with(some_task(rng), some_txn(rng))
    yield lambda: runs.start_with(some_task(rng), KeysTxnRequest())
    yield lambda: runs.send(signal(rng.choice(IDS)))
    yield lambda: runs.cancel(rng.choice(IDS), force=rng.random() < 0.4, dismiss=rng.random() < 0.4)
    yield lambda: runs.retry(rng.choice(IDS))
    yield lambda: runs.wait(rng.choice([0.1, 2, 2, 8 * DAY]))
    yield lambda: runs.work(rng.choice([1, 9]))
    yield lambda: runs.work(rng.choice([0, 0, 1]), rng.choice(WORKERS[1:]), rng.choice([("q",), ("q",), ("other",)]))
    if rng.random() < 0.2:
        yield lambda: runs.must(LeaseRevoke(ids=[rng.choice(WORKERS)]))
        yield lambda: runs.must(
            TaskCommand(due={"early": [row[1:] for row, _ in runs.store.scan(b"qt", b"qu").rows(5)]})
        )
    if delivery := runs.ledger.find(rng.choice(IDS)):
        unfit = {"worker": rng.choice(WORKERS), "tasks": [{"id": delivery.task_id, "token": delivery.number}] * 2}
        yield from [lambda: runs.ask(unfit=unfit)] * (8 if delivery.is_refused else 1)
    if not runs.ledger.running:
        return
    held = runs.held(rng.choice(sorted(one.task_id for one in runs.ledger.running.values())))
    id_, kind = held.task_id, rng.choice([Kind.STEP, Kind.CHILD, Kind.CONTINUED])
    tasks = [some_task(rng)] if kind == Kind.CHILD or rng.random() < 0.2 else []
    entry = {"kind": kind, "data": bytes(rng.choice([0, 9000]))}
    yield from [lambda: runs.step(str(rng.randrange(20)), id_, entry=entry, tasks=tasks, keys_txn=some_txn(rng))] * 3
    yield lambda: runs.drop(*rng.choices(range(9), k=3), id_=id_)
    yield lambda: runs.finish(id_, tasks=tasks, keys_txn=some_txn(rng), result=entry["data"])
    yield lambda: runs.fail(held, **{rng.choice(["is_final", "is_released", "is_cancelled"]): rng.random() < 0.8})
    yield lambda: runs.fail(held, is_astray=True)
    yield from [lambda: runs.fail(held, is_unfit=True)] * 2
    if rng.random() < 0.2:
        yield lambda: runs.must(ack(held))

    def suspend():
        seen[id_] = runs.head(id_).last
        return runs.suspend(id_, rng.choice([None, None, 0, 1]), seen=max(0, seen[id_] - (rng.random() < 0.2)))

    yield from [suspend] * 2 * runs.status(id_).task.is_workflow


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(int(os.environ.get("WILD", "6")))))
async def test_random_commands_lose_no_wake_up_and_leave_no_rows(runs, monkeypatch, seed):
    monkeypatch.setattr(journals, "DROPPED_MAX", 3)
    rng = Random(seed)
    seen = {}
    suspended = 0
    for _ in range(800):
        with suppress(KvError):
            await rng.choice(list(steps(runs, rng, seen)))()
        statuses = list_tasks(runs.store, "", 1000)
        # A finished run shows as waiting until its successor replaces it.
        states = [one.state for one in statuses if one.state != WAITING or runs.ledger.find(one.task.id)]
        queues = runs.ledger.queues.values()
        assert states.count(FAILED) == sum(one.row.dead for one in queues)
        assert states.count(RUNNING) == sum(one.running for one in queues)
        assert states.count(WAITING) == sum(one.waiting_count for one in queues)
        assert states.count(DELAYED) == sum(one.row.delayed for one in queues)
        for id_ in [one.task.id for one in statuses]:
            if (delivery := runs.ledger.find(id_)) and delivery.task.is_suspended:
                assert (runs.state_of(id_), runs.head(id_).last) == (DELAYED, seen[id_])
                suspended += 1
            if delivery and delivery.is_refused:
                assert {worker.has_room for worker in untried_workers(runs.ledger, delivery)} == {False}
    assert suspended
    await runs.apply(*[LeaseRevoke(ids=[worker]) for worker in WORKERS])
    for status in list_tasks(runs.store, "", 1000):
        await runs.cancel(status.task.id, force=True)
    for _ in range(100):
        for status in list_tasks(runs.store, "", 1000, state=FAILED):
            if status.state == FAILED:
                await runs.cancel(status.task.id, dismiss=True)
        await runs.wait(8 * DAY)
    # A group keeps its tasks for as long as its final task exists, and random groups may wait for each other.
    assert all(one.task.then for one in list_tasks(runs.store, "", 1000))
    assert not {b"K", b"O", b"W", b"u", b"U"} & set(runs.row_kinds())
    heads = [runs.head(one.task.id) for one in list_tasks(runs.store, "", 1000) if one.task.is_workflow]
    for prefix in (b"qj", b"qm"):
        serials = {int.from_bytes(row[2:10]) for row, _ in runs.store.scan(prefix, prefix + b"\xff").rest()}
        assert serials <= {head.serial for head in heads}
