"""Reads the results of a group for its final task."""

from contextlib import suppress
from itertools import count
from typing import Final

from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.tasks import TaskCalls
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_ids import asked_id
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import group_task_id

RESULTS_MAX: Final = 1000  # per request


async def group_results(tasks: TaskCalls, last: Task) -> list[tuple[str, bytes]]:
    """Return the name and the encoded result of each task that `last` has waited for, in submission order."""
    group = asked_id(last.id)
    found: dict[str, tuple[str, bytes]] = {}
    for prefix in (f"{group}/", QUALIFIED_ID):  # the second prefix covers ids that were taken in other queues
        after = prefix if len(found) < last.waits_for else ""
        while after:
            page, after = await tasks.find(prefix=prefix, after=after, limit=RESULTS_MAX)
            ours = [one for one in page if one.then == last.id and asked_id(one.id).startswith(f"{group}/")]
            found |= {asked_id(one.id): (one.name, one.result) for one in ours}
    if len(found) < last.waits_for:
        # A list omits tasks that the user may not read. NotFound means that the group's tasks have custom ids.
        missing = next(id_ for number in count() if (id_ := group_task_id(group, number)) not in found)
        with suppress(NotFound):
            with suppress(PermissionDenied):
                await tasks.get(missing)
            raise PermissionError(f"the group's result {missing} is in a queue that this worker may not read")
    return [found[id_] for id_ in sorted(found)]
