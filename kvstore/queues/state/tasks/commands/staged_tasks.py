"""Creates the tasks of a group that was submitted in parts (staging.py), one part at a time.

The first task of the first part is the group's *final task*, which waits for all others.

    group_key      names the rows of the stored parts
    staged.taken   how many tasks have been created or discarded, and so the offset of the next part
    staged.id      the final task's id, or "" until the first part is processed
    staged.queue   the final task's queue, such as "mail". Once that task exists, a serial number is appended. The
                   result is the group's *identity*, which tells it from a later group with the same id.

The remaining parts are discarded instead of created if

- the submitter has stopped before the last part,
- the limit on queues leaves no room for the first part,
- the final task's id is taken, so the group is a duplicate, or
- the group is orphaned, because its final task has been deleted.
"""

from collections.abc import Sequence

from kvstore.pb.tasks_pb2 import FAILED, StagedGroup, Task
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.admission.limits import has_room_later
from kvstore.queues.state.tasks.commands.staged_rows import delete_part, read_part, release_part
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.timer_rows import STEP_BYTES
from kvstore.queues.state.tasks.transitions.creation import new_delivery
from kvstore.queues.state.tasks.transitions.group_members import group_identity, is_waiting_for_members


def process_next_part(lifecycle: Lifecycle, group_key: str, staged: StagedGroup, qualifies_ids: bool, now: int) -> bool:
    """Create or discard the tasks of the next part. Returns whether a part was processed.

    With `qualifies_ids`, a task whose id is taken in another queue gets an id that is derived from its own queue.
    """
    part = read_part(lifecycle, group_key, staged.taken)
    if part is None:
        return False  # no part is left
    lifecycle.rows.charge_work(STEP_BYTES * len(part.tasks))  # towards the limit on one log entry's work

    if _is_orphaned(lifecycle, staged):
        staged.is_discarded = True
    has_room = all(has_room_later(lifecycle.ledger, task.queue) for task in part.tasks)
    if not has_room and not staged.is_discarded:
        if _has_final_task(staged):
            return False  # some tasks exist already, so the rest must wait for room
        staged.is_discarded = True

    release_part(lifecycle, staged, part)  # from the quotas, in which the created tasks count instead
    if qualifies_ids and not staged.is_discarded:
        _qualify_ids(lifecycle, part.tasks)
    begins_group = not staged.is_discarded and not _has_final_task(staged)
    if begins_group:
        staged.id = part.tasks[0].id
        staged.is_discarded = lifecycle.has_task(staged.id)  # the group is a duplicate
    if not staged.is_discarded:
        _create_tasks(lifecycle, staged, part.tasks, now)
    delete_part(lifecycle, group_key, staged, part)
    return True


def _qualify_ids(lifecycle: Lifecycle, tasks: Sequence[Task]) -> None:
    for task in tasks:
        task.id = id_in_queue(lifecycle.rows, task.queue, task.id)


def _create_tasks(lifecycle: Lifecycle, staged: StagedGroup, tasks: Sequence[Task], now: int) -> None:
    for task in tasks:
        is_final = task.waits_for > 0
        task.then = "" if is_final else staged.id  # the members name their final task
    conflicting_ids = [task.id for task in tasks if lifecycle.has_task(task.id)]
    lifecycle.create_all(tasks, now)
    is_first_part = staged.taken == 0
    if is_first_part:
        _record_identity(lifecycle, staged)
    if conflicting_ids:
        _fail_final_task(lifecycle, staged.id, conflicting_ids[0], now)


def _fail_final_task(lifecycle: Lifecycle, id_: str, conflicting_id: str, now: int) -> None:
    if is_waiting_for_members(lifecycle, id_):
        error = f"another task took the id {conflicting_id} while the group was being submitted, so it cannot complete"
        lifecycle.finish(new_delivery(read_options(lifecycle.rows, id_)), FAILED, now, error=error)


def _has_final_task(staged: StagedGroup) -> bool:
    return staged.id != ""


def _record_identity(lifecycle: Lifecycle, staged: StagedGroup) -> None:
    """Extend the final task's queue by the group's serial number. The two together are the group's identity."""
    staged.queue += lifecycle.groups.serial(staged.id)


def _is_orphaned(lifecycle: Lifecycle, staged: StagedGroup) -> bool:
    """Whether the group's final task was cancelled and deleted while parts were still waiting.

    Another task may have taken its id since. So this compares the group's identity.
    """
    original_identity = staged.queue
    return _has_final_task(staged) and group_identity(lifecycle, staged.id) != original_identity


def is_abandoned(staged: StagedGroup) -> bool:
    """Whether the group was discarded before it had a final task."""
    return staged.is_discarded and not _has_final_task(staged)
