"""Follow-ups: the tasks that an attempt submits together with its completion, or with a step of its workflow.

They are checked before the request's txn writes anything, and created after it.
"""

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import TaskCompleteRequest
from kvstore.queues.state.tasks import redirects
from kvstore.queues.state.tasks.admission.ids import qualify_taken_ids
from kvstore.queues.state.tasks.commands.duplicates import check_replaced, duplicate_positions
from kvstore.queues.state.tasks.lifecycle import Lifecycle, unknown_tasks
from kvstore.store.state.mvcc.group.write_group import WriteGroup


def prepare_follow_ups(lifecycle: Lifecycle, group: WriteGroup, request: TaskCompleteRequest) -> None:
    """Check the follow-up tasks of an attempt, and replace ids that other queues have taken. Raises KvError."""
    if lifecycle.isolates_queues(group):
        qualify_taken_ids(lifecycle.rows, request)
    check_replaced(lifecycle, request.tasks)
    lifecycle.groups.check(request.tasks)


def create_follow_ups(lifecycle: Lifecycle, request: TaskCompleteRequest, now: int) -> list[int]:
    """Create the tasks that an attempt submits. Returns the positions of those that exist already."""
    follow_ups = request.tasks
    if not follow_ups:
        return []

    new = unknown_tasks(lifecycle.is_duplicate, follow_ups)
    skipped = duplicate_positions(lifecycle, follow_ups, new)
    if lifecycle.level >= levels.TRANSACTIONS:
        lifecycle.create_all(new, now)
    else:  # old log entries may also create a task that shares its unique key with an earlier one of the request
        lifecycle.create_all(follow_ups, now)
    if request.stores_ids and lifecycle.level >= levels.TASK_INDEX:
        # The attempt may have stored the ids of skipped tasks, so make them lead to the existing tasks.
        redirects.add(lifecycle, [follow_ups[position] for position in skipped], now)
    return skipped
