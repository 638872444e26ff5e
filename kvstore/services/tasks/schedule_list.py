"""The list of schedules. Those of queues that the caller may not see are left out.

Schedules of different queues may have the same name. All but the first are stored under that name plus their queue
(`stored_name`), so they sort together. `given_name` returns the name without the queue.
"""

import sys
from typing import Final

from kvstore.auth.table import Identity
from kvstore.common.task_rules import qualified
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import (
    TaskSchedule,
    TaskSchedulesRequest,
)
from kvstore.state.tasks.admission.permissions import refuse_reading_queue
from kvstore.state.tasks.reads import PAGE_BYTES
from kvstore.state.tasks.tables.schedules import given_name, list_schedules, stored_name

BATCH_SCHEDULES: Final = 100  # schedules that are read in one step


async def visible_schedules(
    store: MvccStore, who: Identity, request: TaskSchedulesRequest
) -> tuple[list[TaskSchedule], bool]:
    """Return a page of schedules under the names that their users gave, and whether more follow."""
    after = ""
    if request.after:
        after = stored_name(request.after, chr(sys.maxunicode))  # skips the schedules of all queues with this name

    page: list[TaskSchedule] = []
    size = 0
    budget = store.budget()
    while batch := list_schedules(store, after, BATCH_SCHEDULES):
        after = batch[-1].name
        for schedule in batch:
            schedule.name = given_name(schedule.name)
            schedule.creator = ""
            if not _is_requested(request, schedule) or refuse_reading_queue(store.auth, who, schedule.task.queue):
                continue

            # A name is the cursor, so a page must have all schedules with that name.
            if page and page[-1].name == schedule.name:
                # The name is ambiguous, so give both schedules a name that also identifies their queue.
                for namesake in (page[-1], schedule):
                    namesake.qualified_name = qualified(namesake.task.queue, namesake.name)
            elif size >= PAGE_BYTES:
                return page, True
            page.append(schedule)
            size += schedule.ByteSize()
        await budget.pause_if_spent()
    return page, False


def _is_requested(request: TaskSchedulesRequest, schedule: TaskSchedule) -> bool:
    """Whether a schedule passes the request's filters. An empty filter matches every schedule."""
    return request.name in ("", schedule.name) and request.owner in ("", schedule.owner)
