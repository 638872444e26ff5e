"""Submits a group of tasks, in several requests if it is large. The cluster creates all of the tasks or none."""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from kvstore.client.errors import ClientError
from kvstore.pb.tasks_pb2 import GroupPart, Task, TaskSubmitRequest, TaskSubmitResponse

PART_TASKS: Final = 500
PART_BYTES: Final = 512 << 10  # well below the default limit on a request


async def submit_in_parts(
    send: Callable[[TaskSubmitRequest], Awaitable[TaskSubmitResponse]], tasks: Sequence[Task], part_tasks: int
) -> tuple[str, bool]:
    """Submit a group; `tasks[0]` is its final task. Returns that task's id, and whether the group existed already."""
    first, *others = _parts(tasks, part_tasks)
    if not others:
        response = await send(TaskSubmitRequest(tasks=first))
        return response.ids[0], bool(response.duplicates)

    # This random id tells the cluster which requests belong to one group.
    position = GroupPart(group=secrets.token_hex(16))
    response = await send(TaskSubmitRequest(tasks=first, part=position))
    position.offset = len(first)
    # Normally the last response carries the final task's ID. A cluster with older members creates each part's tasks
    # immediately, so it returns that ID in the first response.
    final_id = response.ids[0] if response.ids else ""
    for part in others:
        request = TaskSubmitRequest(tasks=part, part=position)
        for task in request.tasks:
            # `then` names the final task, which waits for this task. It is "" if the final task's id is not known yet.
            task.then = final_id
        response = await send(request)
        position.offset += len(part)

    final_id = final_id or response.group
    duplicate = bool(response.duplicates)
    # The group is committed. These requests only speed up moving its remaining tasks into their queues.
    with suppress(ClientError):
        while response.pending:
            response = await send(TaskSubmitRequest(part=position))
    return final_id, duplicate


def _parts(tasks: Sequence[Task], part_tasks: int) -> list[list[Task]]:
    """Split the tasks into lists of at most `part_tasks` tasks and PART_BYTES. A larger task gets a list of its own."""
    parts: list[list[Task]] = []
    size = 0
    for task in tasks:
        size += task.ByteSize()
        if not parts or len(parts[-1]) == part_tasks or size > PART_BYTES:
            parts.append([])
            size = task.ByteSize()
        parts[-1].append(task)
    return parts
