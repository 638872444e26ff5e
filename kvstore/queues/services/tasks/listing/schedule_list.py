"""The list of schedules. Those of queues that the caller may not see are left out.

Schedules of different queues may have the same name. All but the first are stored under that name plus their queue
(`stored_name`), so they sort together. `given_name` returns the name without the queue.
"""

import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from kvstore.auth.table import Identity
from kvstore.common.queues.task_rules import qualified
from kvstore.pb.tasks_pb2 import (
    TaskSchedule,
    TaskSchedulesRequest,
)
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_queue
from kvstore.queues.state.tasks.reads import PAGE_BYTES
from kvstore.queues.state.tasks.tables.schedules import given_name, list_schedules, stored_name
from kvstore.store.state.mvcc.store import MvccStore

BATCH_SCHEDULES: Final = 100  # schedules that are read in one step
_LAST_QUEUE: Final = chr(sys.maxunicode)  # sorts after the name of every queue


async def visible_schedules(
    store: MvccStore, who: Identity, request: TaskSchedulesRequest
) -> tuple[list[TaskSchedule], bool]:
    """Return a page of schedules under the names that their users gave, and whether more follow."""
    page: list[TaskSchedule] = []
    size = 0
    async with aclosing(_read_schedules(store, request.after)) as schedules:
        async for schedule in schedules:
            if not _is_requested(request, schedule) or not _is_visible(store, who, schedule):
                continue

            repeats_name = bool(page) and page[-1].name == schedule.name
            # A name is the cursor, so a page must not end between two schedules with the same name.
            if size >= PAGE_BYTES and not repeats_name:
                return page, True
            if repeats_name:
                _qualify(page[-1])
                _qualify(schedule)
            page.append(schedule)
            size += schedule.ByteSize()
    return page, False


async def _read_schedules(store: MvccStore, after_name: str) -> AsyncGenerator[TaskSchedule]:
    """Yield the schedules after this name in order, in the form in which clients see them."""
    cursor = stored_name(after_name, _LAST_QUEUE) if after_name else ""
    budget = store.budget()
    while batch := list_schedules(store, cursor, BATCH_SCHEDULES):
        cursor = batch[-1].name
        for schedule in batch:
            schedule.name = given_name(schedule.name)
            schedule.creator = ""  # only the cluster may see which user has created a schedule
            yield schedule
        await budget.pause_if_spent()


def _qualify(schedule: TaskSchedule) -> None:
    """Add a name that also identifies the queue, by which a client can refer to one of several namesakes."""
    schedule.qualified_name = qualified(schedule.task.queue, schedule.name)


def _is_visible(store: MvccStore, who: Identity, schedule: TaskSchedule) -> bool:
    return refuse_reading_queue(store.auth, who, schedule.task.queue) is None


def _is_requested(request: TaskSchedulesRequest, schedule: TaskSchedule) -> bool:
    """Whether a schedule passes the request's filters. An empty filter matches every schedule."""
    return request.name in ("", schedule.name) and request.owner in ("", schedule.owner)
