"""Adds messages to the cluster's task queues, counts them and removes them."""

import asyncio
from contextlib import suppress
from hashlib import sha256
from typing import Final

from kvstore.client import Client
from kvstore.client.errors import ClientError, NotFound, PreconditionFailed
from kvstore.client.task_ids import is_generated, new_id
from kvstore.contrib.celery.options import REPUBLISH_SECONDS
from kvstore.pb.tasks_pb2 import Task

UNCONFIRMED_MAX: Final = 10_000
PURGE_BATCH: Final = 100

# The ids of the tasks whose submission has failed, by a digest of their content. Kombu publishes such a message again
# on a new connection. With the same id, the task is created once even if the first submission was applied.
# Celery's own id would not do, because retries and replacements are new messages with the same id.
_unconfirmed: Final[dict[bytes, str]] = {}


async def submit(client: Client, tasks: list[Task], *, is_under_way: bool) -> None:
    for task in tasks:
        task.id = _take_unconfirmed_id(task) or task.id or new_id()
    try:
        await client.tasks.submit(tasks, is_under_way=is_under_way)
    except ClientError:
        for task in tasks:
            _unconfirmed[_digest(task)] = task.id
        while len(_unconfirmed) > UNCONFIRMED_MAX:
            del _unconfirmed[next(iter(_unconfirmed))]  # the oldest
        raise


def _take_unconfirmed_id(task: Task) -> str:
    """Remove and return the id of an equal task whose submission has failed. Returns "" if none is recent."""
    if not _unconfirmed:
        return ""
    id_ = _unconfirmed.pop(_digest(task), "")
    return id_ if is_generated(id_, age_ns_max=REPUBLISH_SECONDS * 10**9) else ""


def _digest(task: Task) -> bytes:
    return sha256(task.queue.encode() + b"\0" + task.payload).digest()


async def count(client: Client, queue: str) -> tuple[int, int]:
    """Return the numbers of a queue's due messages and of its consumers."""
    for info in await client.tasks.queues(queue):  # the list is empty if the cluster does not know the queue
        return info.waiting, info.workers
    return 0, 0


async def purge(client: Client, queue: str) -> int:
    """Delete the messages that no worker holds, including countdowns, and return their number."""

    async def delete(id_: str) -> bool:
        with suppress(NotFound, PreconditionFailed):  # somebody else has deleted or retried it
            if await client.tasks.cancel(id_, exact=True) == "cancelled":
                await client.tasks.dismiss(id_, exact=True)  # a cancelled task keeps its space, even in a full store
                return True
        return False

    purged = 0
    for state in ("delayed", "waiting"):
        ids = [task.id async for task in client.tasks.find_all(queue=queue, state=state)]
        for start in range(0, len(ids), PURGE_BATCH):
            batch = ids[start : start + PURGE_BATCH]
            outcomes = await asyncio.gather(*map(delete, batch))
            purged += outcomes.count(True)
    return purged
