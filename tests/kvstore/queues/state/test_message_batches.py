"""A completion with `acks` commits its writes with all messages of a batch, or with none."""

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Task, TaskCompleteManyRequest, TaskCompleteRequest
from kvstore.queues.services.tasks.write_requests import prepare_complete, prepare_complete_many
from kvstore.queues.state.tasks.commands.attempts import MIXED_BATCH, STALE_ATTEMPT
from tests.kvstore.queues.state.task_support import Cluster, feed_of_two, put


@pytest.fixture
def level():
    return levels.EVENTS


@pytest.fixture
async def cluster(tmp_path, level):
    """A consumer holds three messages, and a fourth waits behind the first."""
    cluster = Cluster(tmp_path)
    await cluster.state.apply(FeatureLevel(level=level))
    command = await feed_of_two(cluster)
    for revision in (4, 5):
        command.feed.changes.add(place={"revision": revision})
    await cluster.state.apply(command)
    yield cluster
    cluster.state.close()


def running(cluster):
    return sorted(cluster.state.applier.queues.ledger.running.values(), key=lambda delivery: delivery.task_id)


async def commit(cluster, first, *others):
    acks = [{"id": other.task_id, "token": other.number} for other in others]
    return await cluster.complete(first, acks=acks, txn=put(b"written"))


async def test_batch_commits_once_and_releases_the_next_message_of_a_key(cluster):
    batch = running(cluster)[::-1]
    revision = cluster.state.store.current_revision
    assert (await commit(cluster, *batch, *batch)).completed
    assert (await commit(cluster, *batch)).repeated
    assert cluster.state.store.current_revision == revision + 1
    [successor] = running(cluster)
    assert successor.task_id == batch[-1].next


@pytest.mark.parametrize("position", range(3))
async def test_one_ended_attempt_refuses_the_batch(cluster, position):
    batch = running(cluster)
    await cluster.complete(batch[position])
    before = running(cluster), cluster.state.store.current_revision
    assert await commit(cluster, *batch) == STALE_ATTEMPT
    assert (running(cluster), cluster.state.store.current_revision) == before


async def test_batch_cannot_reach_into_another_queue(cluster):
    await cluster.submit(Task(id="y", queue="q"), Task(id="z", queue="q"))
    message, *_, task, other_task = running(cluster)
    for batch in [(message, task), (task, message), (task, other_task)]:
        assert await commit(cluster, *batch) == MIXED_BATCH


@pytest.mark.parametrize("level", [levels.EVENTS - 1])
async def test_acks_are_ignored_below_their_level(cluster):
    first, second, _ = running(cluster)
    assert (await commit(cluster, first, second)).completed
    assert second in running(cluster)


def test_acks_are_bounded():
    prepare_complete(128, TaskCompleteRequest(acks=[{}] * 999))
    with pytest.raises(KvError, match="1001 messages"):
        prepare_complete(128, TaskCompleteRequest(acks=[{}] * 1000))
    with pytest.raises(KvError, match="either acks or a checkpoint"):
        prepare_complete(128, TaskCompleteRequest(acks=[{}], checkpoint={}))
    with pytest.raises(KvError, match="Complete to itself"):
        prepare_complete_many(128, TaskCompleteManyRequest(attempts=[{"acks": [{}]}]))


async def test_batch_is_no_repeat_while_another_attempt_has_one_of_its_messages(cluster):
    first, second, _ = running(cluster)
    await cluster.complete(first)
    earlier_attempt = {"id": second.task_id, "token": second.number - 1}
    assert await cluster.complete(first, acks=[earlier_attempt], txn=put(b"written")) == STALE_ATTEMPT
