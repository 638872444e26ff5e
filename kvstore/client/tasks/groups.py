"""Submits a group of tasks, in several requests if it is large. The cluster creates all of the tasks or none.

A group has a *final task*, which waits for all the others. With 1,200 tasks, the requests are:

    offset 0       the final task and 499 others    stored, but not yet visible
    offset 500     500 tasks                        stored, but not yet visible
    offset 1000    200 tasks                        commits the group
    offset 1200    no tasks                         repeated while some tasks are not yet in their queues
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, TypeAlias

from kvstore.client.errors import ClientError
from kvstore.pb.tasks_pb2 import GroupPart, Task, TaskSubmitRequest, TaskSubmitResponse

PART_TASKS: Final = 500
PART_BYTES: Final = 512 << 10  # well below the default limit on a request

_Send: TypeAlias = Callable[[TaskSubmitRequest], Awaitable[TaskSubmitResponse]]


async def submit_in_parts(send: _Send, tasks: Sequence[Task], tasks_per_part_max: int) -> tuple[str, bool]:
    """Submit a group, whose final task is `tasks[0]`. Returns that task's id, and whether the group existed."""
    first_part, *later_parts = _split(tasks, tasks_per_part_max)
    if not later_parts:
        response = await send(TaskSubmitRequest(tasks=first_part))
        return response.ids[0], bool(response.duplicates)

    submission_id = secrets.token_hex(16)  # tells the cluster which requests belong together
    position = GroupPart(group=submission_id)
    response = await send(TaskSubmitRequest(tasks=first_part, part=position))
    position.offset = len(first_part)

    # The cluster links the tasks by the submission's id, and reports the final task's id in the last response.
    for part in later_parts:
        request = TaskSubmitRequest(tasks=part, part=position)
        for task in request.tasks:
            task.then = ""
        response = await send(request)
        position.offset += len(part)

    await _drain_pending(send, position, response)
    return response.group, bool(response.duplicates)


async def _drain_pending(send: _Send, end: GroupPart, response: TaskSubmitResponse) -> None:
    """Speed up moving a committed group's tasks into their queues. After an error, the cluster finishes by itself."""
    with suppress(ClientError):
        while response.pending:
            response = await send(TaskSubmitRequest(part=end))


def _split(tasks: Sequence[Task], tasks_per_part_max: int) -> list[list[Task]]:
    """Split the tasks by their count and by PART_BYTES. A larger task gets a list of its own."""
    parts: list[list[Task]] = []
    size = 0
    for task in tasks:
        size += task.ByteSize()
        if not parts or len(parts[-1]) == tasks_per_part_max or size > PART_BYTES:
            parts.append([])
            size = task.ByteSize()
        parts[-1].append(task)
    return parts
