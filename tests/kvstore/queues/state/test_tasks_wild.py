"""Fuzzes tasks with senseless requests, such as constantly reused IDs and groups that wait for themselves.

Apply must never raise, since that would stop every member.
"""

import os
from random import Random

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.tasks_pb2 import FAILED, RUNNING, WAITING, Task
from kvstore.queues.services.tasks.new_tasks import prepare_tasks
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.totals import count_totals
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.queues.state.task_support import MAIL, WORKER, Cluster, ack, feed_of_two
from tests.support.seed import tiered

IDS = ["a", "b", "c", "mail/1/2.0", "mail/1/3.0"]
OPTIONS = {
    "then": IDS,
    "waits_for": [1, 2],
    "unique_key": ["u", "schedule s"],
    "retries": [0, 1],
    "key": ["k", "k", "l"],
    "payload": [b"x" * 9000],
    **dict.fromkeys(("delay_ms", "keep_ms", "start_timeout_ms", "run_timeout_ms", "deadline_ms"), (1, 1500)),
    "allow_failures": [True],
    "on_failure": [Task(queue="q", keep_ms=1, deadline_ms=1500, on_failure=Task(queue="q", keep_ms=1, deadline_ms=1))],
}


def some_tasks(rng):
    while True:
        chosen = [{name: rng.choice(of) for name, of in OPTIONS.items() if rng.random() < 0.3} for _ in range(2)]
        tasks = [Task(id=rng.choice(IDS), queue="q", **options) for options in chosen[rng.randrange(2) :]]
        for task in tasks:
            task.debounce = bool(task.unique_key) and rng.random() < 0.7
        try:
            prepare_tasks(tasks)
        except KvError:
            continue
        return tasks


def steps(cluster: Cluster, rng):
    ledger = cluster.state.applier.queues.ledger
    changes = [{"place": {"revision": rng.choice([2, 3])}, "order": b"k"}]
    yield lambda: cluster.ask(submit={"tasks": some_tasks(rng)})
    yield lambda: cluster.ask(
        cancel={"id": rng.choice(IDS), "dismiss": rng.random() < 0.3, "if_state": rng.choice([0, 4])}
    )
    yield lambda: cluster.ask(retry={"id": rng.choice(IDS)})
    yield lambda: cluster.ask(
        feed={"queue": MAIL, "id": 1, "after": ledger.subscriptions[MAIL].place, "changes": changes}
    )
    yield lambda: cluster.ask(set_queue={"name": "q", "key_concurrency": rng.randrange(3)})
    yield lambda: cluster.wait(rng.choice([0.1, 2, 1e6]))
    yield lambda: cluster.work(rng.randrange(4), queues=("q", MAIL))
    if rng.random() < 0.2:
        yield lambda: cluster.state.apply(LeaseRevoke(ids=[WORKER]))
    if ledger.running:
        held = rng.choice(list(ledger.running.values()))
        yield lambda: cluster.complete(held, tasks=some_tasks(rng)[1:], result=b"r" * rng.choice([0, 9000]))
        yield lambda: cluster.fail(held, is_final=rng.random() < 0.5, is_released=rng.random() < 0.2)
        yield lambda: cluster.state.apply(ack(held))
        yield lambda: cluster.fail(held, is_released=rng.random() < 0.5, delay_ms=rng.choice([0, 1500]))
        yield lambda: cluster.ask(work={"starting": [held.number], "is_beat": True})
        yield lambda: cluster.ask(work={"stalled": [held.number], "is_beat": True})
    timers = [row[1:] for row, _ in cluster.state.store.scan(b"qt", b"qu").rows(5)]
    yield lambda: cluster.ask(**rng.choice([{"due": {"early": timers}}, {"index": {}}, {"prune": {"ids": IDS}}]))
    yield lambda: cluster.ask(prune={"ids": IDS, "keeps_results": True})
    yield lambda: cluster.ask(work={"worker": WORKER, "queues": ["q", MAIL], "capacity": 3, "reports_starts": True})


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(int(os.environ.get("WILD", "4"))), in_ci=2))
async def test_queue_counters_match_the_tasks_under_random_requests(cluster: Cluster, seed):
    rng = Random(seed)
    await feed_of_two(cluster)
    await cluster.state.apply(FeatureLevel(level=seed % 2 * levels.RUN_STATUS))
    for step in range(2000):
        if step == 1000 - seed % 2 * 800:
            await cluster.state.apply(FeatureLevel(level=levels.NEWEST))
        await rng.choice(list(steps(cluster, rng)))()
        states = [one.state for one in list_tasks(cluster.state.store, "", 1000)]
        queues = cluster.state.applier.queues.ledger.queues.values()
        assert states.count(FAILED) == sum(one.row.dead for one in queues)
        assert states.count(RUNNING) == sum(one.running for one in queues)
        assert states.count(WAITING) == sum(one.row.waiting + one.row.behind for one in queues)
        if step % 10 == 0:
            assert_index_matches(cluster.state.store)
    assert cluster.state.applier.queues.ledger.totals.is_indexed
    assert count_totals(TaskRows(cluster.state.store)).bytes == cluster.state.store.task_bytes


async def test_a_completed_message_is_not_deleted_early(cluster: Cluster):
    await cluster.state.apply(FeatureLevel(level=levels.DELIVERY), await feed_of_two(cluster))
    await cluster.complete(cluster.assigned[0])
    await cluster.ask(due={"early": [row[1:] for row, _ in cluster.state.store.scan(b"qt", b"qu").rest()]})
    assert (await cluster.complete(cluster.assigned[0])).repeated, "a consumer may send its completion again"
