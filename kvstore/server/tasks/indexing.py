"""The leader proposes the steps that index the tasks of an upgraded cluster (state/tasks/indexing.py)."""

import asyncio
from contextlib import suppress
from typing import Final

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import TaskCommand, TasksIndex
from kvstore.server.replica import Replica
from kvstore.state.command import Op

POLL_SECONDS: Final = 0.25
_STEP: Final = TaskCommand(index=TasksIndex()).SerializeToString()


def has_index(replica: Replica) -> bool:
    totals = replica.tasks.ledger.totals
    return replica.store.feature_level >= schema.LEVEL_TASK_INDEX and (totals.is_indexed or not totals.bytes)


async def index_old_tasks(replica: Replica) -> None:
    """Runs on every member, so that a new leader continues the work."""
    while not replica.tasks.ledger.totals.is_indexed:
        pause = POLL_SECONDS
        if replica.leads and replica.store.feature_level >= schema.LEVEL_TASK_INDEX and not has_index(replica):
            with suppress(KvError):
                start = replica.now()
                await replica.propose_one(Op.TASK, _STEP)
                pause = min(replica.now() - start, POLL_SECONDS)  # leave half of the time to other work
        await asyncio.sleep(pause)
