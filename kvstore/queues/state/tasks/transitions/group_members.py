"""What the outcome of a group's member means for the group's final task.

For example, the members `a` and `b` name the final task `sum` in their `then`. When both have completed, `sum` may
start. If `a` is dead-lettered instead, `sum` fails too, unless it has `allow_failures`. If `a` is then retried and
completes, `sum` starts after all.
"""

from typing import NamedTuple

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import DONE, FAILED, Task, TaskEnd
from kvstore.queues.state.tasks.reads import queue_of, read_end, read_options
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.timer_rows import GROUP_FAILED
from kvstore.queues.state.tasks.transitions.creation import wait_for_group
from kvstore.queues.state.tasks.transitions.outcomes import delete_outcome


def open_group(store: TaskStore, final_task: Task) -> None:
    """Make a new final task wait for its members."""
    wait_for_group(store, final_task)
    # The serial tells this group from a later one whose final task has the same id.
    serial = f"\0{store.ledger.next_number()}" if store.level >= levels.TRANSACTIONS else ""
    store.groups.open(final_task, serial)


def group_identity(store: TaskStore, final_task_id: str) -> str | None:
    """Return a unique identity for the group whose final task is `final_task_id`, since task ids can be reused."""
    queue = queue_of(store.rows, final_task_id)
    return None if queue is None else queue + store.groups.serial(final_task_id)


def is_same_group(store: TaskStore, member_id: str, final_task_id: str) -> bool:
    """Whether `final_task_id` still names the final task of this task's group, and not a newer task."""
    bound = store.groups.bound_group(member_id)
    return bound is None or bound == group_identity(store, final_task_id)


def group_tolerates_failure(store: TaskStore, member_id: str, final_task_id: str) -> bool:
    """Whether the group's final task is still waiting, and may run even if the task `member_id` fails."""
    if store.level < levels.TRANSACTIONS or store.groups.pending_count(final_task_id) is None:
        return False
    final_task = read_options(store.rows, final_task_id)
    return final_task.allow_failures and is_same_group(store, member_id, final_task_id)


def count_finished_member(store: TaskStore, member_id: str, final_task_id: str, outcome: TaskEnd) -> Task | None:
    """Update a group whose member has finished. Returns the final task if that may start now."""
    if outcome.state != DONE and not group_tolerates_failure(store, member_id, final_task_id):
        # Fail the final task through a timer. That task may itself belong to a group, so a direct call could recurse
        # without limit.
        timer_name = f"{final_task_id}\0{member_id}"
        store.set_timer(outcome.time, GROUP_FAILED, timer_name)
        return None
    was_last = store.groups.count_down(final_task_id)
    if not was_last:
        return None

    final_task = read_options(store.rows, final_task_id)
    final_outcome = read_end(store.rows, final_task_id)
    if final_outcome is not None:
        if final_outcome.state != FAILED:
            return None
        # The final task had failed because a member failed. That member has since been retried.
        delete_outcome(store, final_task, final_outcome)
    return final_task


class GroupFailure(NamedTuple):
    final_task: Task
    error: str


def due_failure(store: TaskStore, timer_name: str) -> GroupFailure | None:
    """Return the failure for which `count_finished_member` has set a timer, or None if it no longer applies."""
    final_task_id, _, member_id = timer_name.partition("\0")
    outcome = read_end(store.rows, member_id)
    if outcome is None or outcome.state == DONE or outcome.HasField("astray"):
        return None  # the member has been retried
    if not is_waiting_for_members(store, final_task_id):
        return None

    member = read_options(store.rows, member_id)
    final_task = read_options(store.rows, final_task_id)
    is_member = member.then == final_task_id and is_same_group(store, member_id, final_task_id)
    if store.level >= levels.ISOLATION and not is_member:
        return None  # another task has reused one of the two ids

    # Replaying an old log entry must store the same text as it did then.
    state = "was dead-lettered or cancelled" if store.level >= levels.TASK_INDEX else "is dead"
    return GroupFailure(final_task, f"the task {member_id} of its group {state}; retry that one, and this one follows")


def is_waiting_for_members(store: TaskStore, final_task_id: str) -> bool:
    if store.groups.pending_count(final_task_id) is None:
        return False
    return read_end(store.rows, final_task_id) is None
