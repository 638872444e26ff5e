"""Reads the dead letters of a subscription, which are the failed tasks of its queue."""

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from kvstore.client.errors import (
    NotFound,
    PermissionDenied,
    RevisionError,
)
from kvstore.client.history import HistoryCalls
from kvstore.client.logs import warn
from kvstore.client.tasks import TaskCalls, TaskInfo
from kvstore.client.types import Message
from kvstore.client.types.changes import Change
from kvstore.common.reserved import SUBSCRIPTION_QUEUE


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead-lettered message. `client.tasks.retry(id)` redelivers it, and `client.tasks.cancel(id)` discards it."""

    id: str
    key: bytes  # the full key of the change
    attempts: int
    error: str  # the error of the last attempt
    message: Message | None  # None if the message was pruned or erased, or its key is longer than 1,024 bytes


async def dead_letters(client: HistoryCalls, tasks: TaskCalls, name: str, *ids: str) -> AsyncGenerator[DeadLetter]:
    """Yield the items of `Client.dead_letters`."""
    queue = SUBSCRIPTION_QUEUE + name
    candidates = _get_each(tasks, ids) if ids else tasks.find_all(queue=queue, state="failed")
    missing_ids = set(ids)
    is_empty = True
    async for task in candidates:
        if task.queue == queue and task.state == "failed":
            missing_ids.discard(task.id)
            is_empty = False
            message = await _read_message(client, task) or await _read_copy(tasks, task)
            yield DeadLetter(task.id, task.payload, task.attempt, task.error, message)

    if is_empty:
        await _check_exists(tasks, name)
    for id_ in sorted(missing_ids):
        warn(f"skipped: {id_} is not a dead letter of {name}")


async def _read_message(client: HistoryCalls, task: TaskInfo) -> Message | None:
    """Read a dead letter's message from the history.

    The task's payload is the message's key. Its id ends with "/REVISION.SUB", where SUB is a position in the revision.
    """
    _, _, offset = task.id.rpartition("/")
    revision, _, sub = offset.partition(".")
    message = None
    with suppress(RevisionError):  # the message has been pruned
        async for change in client.history(task.payload, from_revision=int(revision), to_revision=int(revision)):
            kv = change.event.kv
            if change.sub == int(sub) and not kv.erased:
                # `Message.of` would refuse a deletion, which can be a dead letter too.
                message = Message._decode(change, kv.key, kv.value, attempt=1, task="", token=0)
    return message


async def _read_copy(tasks: TaskCalls, task: TaskInfo) -> Message | None:
    """Read the copy that a dead letter gets before its message is pruned."""
    with suppress(NotFound):
        status = await tasks._status(task.id)
        if status.HasField("change"):
            change = Change.of(status.change)
            kv = change.event.kv
            return Message._decode(change, kv.key, kv.value, attempt=1, task="", token=0)
    return None


async def _check_exists(tasks: TaskCalls, name: str) -> None:
    with suppress(PermissionDenied):  # a user may read dead letters without being allowed to list subscriptions
        names = [subscription.name for subscription in await tasks.subscriptions()]
        if name not in names:
            raise NotFound(f"there is no subscription named {name!r}")


async def _get_each(tasks: TaskCalls, ids: Sequence[str]) -> AsyncIterator[TaskInfo]:
    for id_ in sorted(set(ids)):
        with suppress(NotFound):
            yield await tasks.get(id_)
