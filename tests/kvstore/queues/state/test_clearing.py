"""A seek removes a consumer group's unfinished messages in bounded steps, which a restarted member continues."""

from pathlib import Path
from random import Random

import pytest

from kvstore.common import levels
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskCancelRequest, TaskSetSubscriptionRequest, TasksFeed, TaskState
from kvstore.queues.state.tasks.commands import clearing, timers
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.store.state.applier import Result
from tests.kvstore.queues.state.task_support import MAIL, Cluster

STEP = 7


@pytest.mark.parametrize("seed", range(6))
async def test_only_dead_letters_survive_a_seek(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(clearing, "STEP_MAX", STEP)
    random = Random(seed)
    cluster = Cluster(tmp_path / "s")
    ledger = cluster.state.applier.queues.ledger

    async def feed(revisions: range) -> Result:
        source = ledger.subscriptions[MAIL]
        changes = [{"place": {"revision": one}, "order": b"k" * random.randrange(12)} for one in revisions]
        return await cluster.ask(feed=TasksFeed(queue=MAIL, id=source.id, after=source.place, changes=changes))

    def unfinished() -> list[str]:
        found = list_tasks(cluster.state.store, "", 1000)
        ended = (TaskState.FAILED, TaskState.CANCELLED, TaskState.DONE)
        return [one.task.id for one in found if one.task.queue == MAIL and one.state not in ended]

    await cluster.state.apply(FeatureLevel(level=levels.DELIVERY))
    group = Subscription(name="mail", key=b"k", backoff_ms=random.choice([1000, 100_000]))
    await cluster.ask(set_subscription=TaskSetSubscriptionRequest(subscription=group))
    await cluster.submit(*[Task(id=f"mail/{number}", queue="q", delay_ms=10**6) for number in range(10)])
    await cluster.work(9, queues=(MAIL,))
    await feed(range(70, 130))
    await cluster.fail(cluster.assigned[0], is_final=True)
    for delivery in cluster.assigned[1:6]:
        await cluster.fail(delivery)
    await cluster.ask(cancel=TaskCancelRequest(id=unfinished()[-1]))
    left = len(unfinished())
    assigned = len(cluster.assigned)

    await cluster.ask(set_subscription=TaskSetSubscriptionRequest(subscription={"name": "mail"}, from_revision=0))
    while ledger.queues[MAIL].row.clearing:
        assert left - STEP <= (left := len(unfinished()))
        assert isinstance(await feed(range(2, 3)), KvError)
        assert isinstance(await cluster.ask(retry={"id": cluster.assigned[0].task_id}), KvError)
        ledger.load()
        await cluster.wait(0.2)
    assert (unfinished(), len(cluster.assigned)) == ([], assigned)
    assert isinstance(await cluster.complete(cluster.assigned[-1]), KvError)
    row = ledger.queues[MAIL].row
    assert (row.waiting, row.behind, row.delayed, row.dead, ledger.queues["q"].row.delayed) == (0, 0, 0, 1, 10)
    assert not cluster.state.store.scan(b"ql", b"qm").rest(), "no ordering key waits for a removed message"
    await feed(range(70, 72))
    assert cluster.assigned[assigned].task_id.endswith("/70.0")
    cluster.state.close()


async def test_one_timer_request_clears_a_bounded_number_of_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clearing, "STEP_MAX", STEP)
    monkeypatch.setattr(timers, "DUE_BYTES_MAX", 1)
    cluster = Cluster(tmp_path / "s")
    ledger = cluster.state.applier.queues.ledger
    await cluster.state.apply(FeatureLevel(level=levels.DELIVERY))
    for name in "abc":
        await cluster.ask(set_subscription={"subscription": {"name": name, "key": b"k"}})
        source = ledger.subscriptions[queue := SUBSCRIPTION_QUEUE + name]
        changes = [{"place": {"revision": one}} for one in range(3 * STEP)]
        await cluster.ask(feed=TasksFeed(queue=queue, id=source.id, after=source.place, changes=changes))
        await cluster.ask(delete_subscription={"name": name})
    await cluster.wait(0)
    assert sorted([queue.row.waiting for queue in ledger.queues.values()]) == [STEP, 2 * STEP, 2 * STEP]
    cluster.state.close()


async def test_ordered_flag_of_a_subscription_is_ignored_below_its_feature_level(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "s")
    await cluster.ask(set_subscription={"subscription": {"name": "mail", "key": b"k", "is_ordered": True}})
    await cluster.work(queues=(MAIL,))
    source = cluster.state.applier.queues.ledger.subscriptions[MAIL]
    await cluster.ask(feed={"queue": MAIL, "id": source.id, "after": source.place, "changes": [{}]})
    assert len(cluster.assigned) == 1
    cluster.state.close()
