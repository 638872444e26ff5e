"""Decides which tasks of a submission are new, and which are duplicates.

A task is not created if its id is taken, or if an unfinished task of its queue owns its unique key. An id may exist
(`has_task`) without being taken (`is_duplicate`), because a new task replaces a cancelled one.

`submitted` stands for all tasks of a request, and `new` for those whose ids are free. The members of a *group* name its
final task in `then`, and the final task has their count in `waits_for`.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.common import levels
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task, TaskSubmitRequest
from kvstore.queues.state.tasks.commands.receipts import has_receipt, receipt_name
from kvstore.queues.state.tasks.lifecycle import Lifecycle, first_by_unique_key, unknown_tasks
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.rows import PIECE_BYTES
from kvstore.queues.state.tasks.tables.groups import GROUP_TAKEN

REPLACED_MAX: Final = 16  # maximum number of large cancelled tasks that one request may replace


def new_tasks(lifecycle: Lifecycle, request: TaskSubmitRequest) -> Sequence[Task]:
    """Return the tasks that the request adds. There are none if it is a retry of a request that was applied."""
    if lifecycle.level < levels.DELIVERY:
        # At these feature levels, the whole request counts as a retry if its first task exists.
        if request.tasks and lifecycle.has_task(request.tasks[0].id):
            return []
        return request.tasks

    # A *receipt* records that a request was applied, in case some of its tasks are deleted before a retry arrives.
    receipt = receipt_name(lifecycle, request)  # None if the request needs no receipt
    was_applied = receipt is not None and has_receipt(lifecycle, receipt)
    # It is a retry only while one of its ids is still taken. After that, it is a new submission that reuses them.
    if was_applied and any(map(lifecycle.is_duplicate, request.tasks)):
        return []

    candidates = without_existing_groups(lifecycle, request.tasks)
    return unknown_tasks(lifecycle.is_duplicate, candidates)  # those whose ids are free


def without_existing_groups(lifecycle: Lifecycle, submitted: Sequence[Task]) -> Sequence[Task]:
    """Drop the tasks of groups that already exist, so that they are not counted towards those groups' completion."""
    if lifecycle.level < levels.DELIVERY:
        return submitted
    existing_groups = {task.id for task in submitted if task.waits_for and lifecycle.has_task(task.id)}
    if not existing_groups:
        return submitted
    return [task for task in submitted if task.then not in existing_groups]


def duplicate_positions(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> list[int]:
    """Return the positions in `submitted` of the tasks that will not be created. `new` holds the tasks with new ids."""
    if lifecycle.level < levels.TRANSACTIONS:
        return []  # these feature levels report no duplicates
    created = {task.id for task in new if not lifecycle.unique_key_owner(task)}
    return [position for position, task in enumerate(submitted) if task.id not in created]


def deduplicated_ids(lifecycle: Lifecycle, submitted: Sequence[Task]) -> list[str]:
    """Return the ids for the response. Call this after the new tasks, if any, have been created.

    A task that is stored reports its own id. Any other reports that of the request's first task with its unique key.
    """
    first_ids = first_by_unique_key(submitted) if lifecycle.level >= levels.DELIVERY else {}
    ids = []
    for task in submitted:
        if lifecycle.has_task(task.id):
            ids.append(task.id)
        else:
            ids.append(first_ids.get((task.queue, task.unique_key), task.id))
    return ids


def check_new_groups(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> None:
    """Raise KvError if a new group has a member whose id exists already, since it might wait for that forever."""
    new_groups = {task.id for task in new if task.waits_for}
    for task in submitted:
        if task.then in new_groups and lifecycle.has_task(task.id):
            raise GROUP_TAKEN.fresh()


def check_replaced(lifecycle: Lifecycle, submitted: Sequence[Task]) -> None:
    """Raise KvError if the request would replace too many large cancelled tasks, whose deletion is costly."""
    if len(submitted) <= REPLACED_MAX:
        return
    count = 0
    for task in submitted:
        if lifecycle.replaces_cancelled(task):
            # A large definition is stored in pieces, so a full first piece shows that it is large.
            first_piece = lifecycle.rows.get(TASKS + task.id.encode()) or b""
            if len(first_piece) == PIECE_BYTES:
                count += 1
    if count > REPLACED_MAX:
        text = f"kvstore: the request replaces {count} large cancelled tasks; at most {REPLACED_MAX} are allowed"
        raise KvError(Code.INVALID_ARGUMENT, text)
