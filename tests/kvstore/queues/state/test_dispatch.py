"""Tests the rows that a dispatch writes. Members of all versions must store the same bytes."""

from pathlib import Path

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskSetSubscriptionRequest, TasksFeed
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.rows import TaskRows
from tests.kvstore.queues.state.task_support import MAIL, Cluster


async def test_messages_are_stored_as_protobuf_encodes_them_and_assigned_in_order(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "s")
    await cluster.state.apply(FeatureLevel(level=levels.DELIVERY))
    group = Subscription(name="mail", key=b"k", retries=0, run_timeout_ms=500)
    await cluster.ask(set_subscription=TaskSetSubscriptionRequest(subscription=group))
    await cluster.work(9, queues=(MAIL,))
    source = cluster.state.applier.queues.ledger.subscriptions[MAIL]
    keyed = [(b"a", b""), (b"a", b""), (b"a", b"x"), (b"b" * 1000, b""), (b"a", b"y"), (b"", b"")]
    changes = [{"place": {"revision": at}, "key": key, "order": order} for at, (key, order) in enumerate(keyed)]
    await cluster.ask(feed=TasksFeed(queue=MAIL, id=source.id, after=source.place, changes=changes))
    for at, (delivery, (key, order)) in enumerate(zip(cluster.assigned, keyed, strict=True)):
        task = Task(id=f"mail/{source.id}/{at}.0", queue=MAIL, payload=key, order=order, retries=0, run_timeout_ms=500)
        assert (delivery.task_id, delivery.order, delivery.run_timeout_ms) == (task.id, order, 500)
        assert TaskRows(cluster.state.store).get(TASKS + task.id.encode()) == task.SerializeToString()
    cluster.state.close()


def test_cached_definition_is_forgotten_after_a_deletion_or_a_snapshot(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "s")
    rows = TaskRows(cluster.state.store)  # nothing is written to this store, so only the cache has the rows
    rows.put_large(b"ia", b"1")
    rows.put_large(b"ib", b"2")
    rows.put_large(b"ic", b"3")
    rows.delete_large(b"ia")
    rows.drop(b"ic")
    rows.committed()
    assert (rows.get(b"ia"), rows.get(b"ib"), rows.get(b"ic")) == (None, b"2", None)
    rows.reload()
    assert rows.get(b"ib") is None
    cluster.state.close()
