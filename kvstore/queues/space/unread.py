"""Reads the messages in a subscription's queue, and its dead letters.

A queued message is a task whose id has the revision of a change. The change itself stays in the history, so these
revisions say which history the subscription still needs. A task that has a copy of its message needs none.
"""

from collections.abc import AsyncGenerator
from typing import NamedTuple

from kvstore.common.queues.task_rules import message_prefixes
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import FAILED, Delivery
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, is_running
from kvstore.queues.state.tasks.ledger.state import DELIVERIES
from kvstore.queues.state.tasks.reads import UNSUCCESSFUL, queue_of, read_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import message_offset
from kvstore.queues.state.tasks.tables.message_copies import has_copy
from kvstore.queues.state.topics.gaps import message_revision
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import is_erased
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk


class QueuedMessage(NamedTuple):
    revision: int
    delivery: Delivery


class StoredMessage(NamedTuple):
    id: str
    revision: int
    row: bytes  # of its event
    event: bytes


async def queued(store: MvccStore, name: str, budget: Budget) -> AsyncGenerator[Delivery]:
    """Yield the unfinished messages in a subscription's queue, in no particular order."""
    async for _, value in _task_rows(store, DELIVERIES, name, budget):
        delivery = Delivery.FromString(value)
        if delivery.queue == SUBSCRIPTION_QUEUE + name:
            yield delivery


async def queued_messages(store: MvccStore, name: str, budget: Budget) -> list[QueuedMessage]:
    """Return the messages in a subscription's queue that are neither acknowledged nor cancelled, nor copied."""
    rows = TaskRows(store)
    messages = []
    async for delivery in queued(store, name, budget):
        if delivery.task.is_cancelled:
            continue
        task_id = delivery.task_id
        revision = message_revision(task_id)
        # The queue also has tasks that report gaps. A message can have a copy if it has failed.
        if revision is not None and not has_copy(rows, task_id):
            messages.append(QueuedMessage(revision, delivery))
    return messages


def removable_messages(messages: list[QueuedMessage], retention_floor: int) -> list[QueuedMessage]:
    """Return the messages that may be removed from their queue.

    A topic's limits spare a message while a consumer works on it. Otherwise a lagging group might never finish one.
    The retention policy makes no such exception: it prunes everything before the revision `retention_floor`.
    """
    selected = []
    for message in messages:
        is_assigned = bool(message.delivery.holder)
        if not is_assigned or message.revision < retention_floor:
            selected.append(message)
    return selected


async def dead_letters_in_history(
    store: MvccStore, name: str, revisions: range, budget: Budget
) -> AsyncGenerator[StoredMessage]:
    """Yield the subscription's dead letters of these revisions whose messages only the history has."""
    rows = TaskRows(store)
    async for id_, _ in _task_rows(store, UNSUCCESSFUL, name, budget):
        message = _only_in_history(store, id_, revisions)
        if message is not None and _is_dead_letter(rows, id_, SUBSCRIPTION_QUEUE + name):
            yield message
        await budget.pause_if_spent()


async def delayed_in_history(
    store: MvccStore, name: str, revisions: range, budget: Budget
) -> AsyncGenerator[StoredMessage]:
    """Yield the subscription's messages of these revisions that wait for a retry, and that only the history has."""
    async for delivery in queued(store, name, budget):
        is_delayed = delivery.due_time != NO_DELAY and not (is_running(delivery) or delivery.is_behind)
        if is_delayed and (message := _only_in_history(store, delivery.task_id, revisions)):
            yield message
        await budget.pause_if_spent()


def _only_in_history(store: MvccStore, id_: str, revisions: range) -> StoredMessage | None:
    offset = message_offset(id_)
    if offset is None:
        return None
    revision, sub = offset
    if revision not in revisions or has_copy(TaskRows(store), id_):
        return None
    row = schema.event_row(revision, sub)
    event = store.get(row)  # None for the report of a gap
    return None if event is None or is_erased(event) else StoredMessage(id_, revision, row, event)


def _is_dead_letter(rows: TaskRows, id_: str, queue: str) -> bool:
    outcome = read_end(rows, id_)
    if outcome is None or outcome.state != FAILED:
        return False
    return queue_of(rows, id_) == queue


async def _task_rows(store: MvccStore, kind: bytes, name: str, budget: Budget) -> AsyncGenerator[tuple[str, bytes]]:
    """Yield the task id and the value of the rows that may belong to a subscription's messages."""
    for prefix in message_prefixes(name):
        low = schema.TASK + kind + prefix.encode()
        async for rows in walk(store.scan, low, schema.after(low), budget):
            for row, value in rows:
                yield row.removeprefix(schema.TASK + kind).decode(), value
