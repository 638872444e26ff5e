"""Groups that are too large for one request. Either all their tasks are created or none. From levels.DELIVERY on.

The parts are stored where no worker or reader sees them, and the arrival of the last one commits the group. Its tasks
are then created one part at a time, so that no entry takes long. The submitter requests these steps, and a timer takes
over if it does not. The same timer discards the parts of a submitter that stopped before the last one.

For example, a group with a `size` of 2,500 tasks arrives in parts at the offsets 0, 1000 and 2000. The third request
brings `stored` to 2,500 and creates the first part, so `taken` is 1,000. Two further steps create the other two parts.

The first task of the first part is the group's *final task*, which waits for all others.

A group is *discarded* if its remaining parts will not be created. If that happens before it has a final task, it is
also *abandoned*: its submitter has stopped, or there are too many queues. Otherwise it is a duplicate, or its final
task has been deleted.
"""

from hashlib import blake2b
from typing import Final

from kvstore.common import levels
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import StagedGroup, Task, TaskSubmitRequest, TaskSubmitResponse
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.admission.quotas import admit_tasks
from kvstore.queues.state.tasks.commands.staged_rows import STAGED_GROUPS, read_part, read_staged, store_part
from kvstore.queues.state.tasks.commands.staged_tasks import is_abandoned, process_next_part
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.queues.state.tasks.timer_rows import SECOND, STAGED, timer_row
from kvstore.store.state.mvcc.group.write_group import WriteGroup

# How long a partly submitted group waits for its next part. A retry of the last part is also recognised for this long.
IDLE_SECONDS: Final = 60
PART_LOST: Final = KvError(
    Code.FAILED_PRECONDITION,
    f"kvstore: the group was not submitted: its parts must arrive in order and at most {IDLE_SECONDS} s apart",
)
NO_ROOM: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: the group was not submitted: there are too many queues")


def submit_part(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, user: str
) -> bytes | KvError | None:
    """Store a part of a group, or create the tasks of a committed group's next part.

    A request without tasks only asks for the next part to be created.
    Returns the encoded response, or None if the part is not the first and no earlier part is stored. The caller then
    checks whether the group was begun at an older feature level, without staging.
    A refusal that has changed nothing is raised. NO_ROOM is returned instead, since it discards the group.
    """
    # The key includes the user, so that no user can add to another user's group.
    group_key = blake2b(f"{user}\0{request.part.group}".encode(), digest_size=16).hexdigest()
    staged = read_staged(lifecycle, group_key)
    if staged is None:
        if not request.tasks:  # timers have already created the remaining tasks
            return TaskSubmitResponse().SerializeToString()
        if request.part.offset > 0:
            return None
        staged = _new_group(lifecycle, final_task=request.tasks[0])
    _check_order(staged, request)
    return _advance(lifecycle, write_group, group_key, staged, request)


def _new_group(lifecycle: Lifecycle, final_task: Task) -> StagedGroup:
    counts_towards_usage = lifecycle.level >= levels.TASK_INDEX
    return StagedGroup(size=final_task.waits_for + 1, queue=final_task.queue, is_counted=counts_towards_usage)


def _check_order(staged: StagedGroup, request: TaskSubmitRequest) -> None:
    offset = request.part.offset
    leaves_gap = offset > staged.stored
    exceeds_group = offset + len(request.tasks) > staged.size
    if leaves_gap or exceeds_group or is_abandoned(staged):
        raise PART_LOST.fresh()


def _advance(
    lifecycle: Lifecycle, write_group: WriteGroup, group_key: str, staged: StagedGroup, request: TaskSubmitRequest
) -> bytes | KvError:
    """Store the request's tasks if they are new, and process one part if the group is committed."""
    is_repeated = request.part.offset < staged.stored
    # If queues are isolated, a task whose id is taken in another queue gets an id that is qualified by its own queue.
    qualifies_ids = lifecycle.isolates_queues(write_group)
    if request.tasks and not is_repeated:
        admit_tasks(lifecycle, write_group, request.tasks, staged.stored_bytes)
        _check_ids(lifecycle, group_key, request, qualifies_ids)
        store_part(lifecycle, group_key, staged, request.tasks)

    has_processed_part = False
    is_committed = staged.stored == staged.size
    if is_committed:
        # This updates `staged`, and may discard it. It returns False if no part is left or the part must wait for room.
        has_processed_part = process_next_part(lifecycle, group_key, staged, qualifies_ids, write_group.entry_time)
    _save_with_timer(lifecycle, group_key, staged, has_processed_part, write_group.entry_time)
    if is_abandoned(staged):  # since `_check_order`, only the limit on queues can have caused this
        return NO_ROOM

    response = TaskSubmitResponse(repeated=is_repeated, group=staged.id)
    if has_processed_part:
        response.pending = staged.size - staged.taken
    if staged.is_discarded and lifecycle.level >= levels.TRANSACTIONS:
        # The group was submitted before, or has been deleted. Either way, none of these tasks is created.
        response.duplicates.extend(range(len(request.tasks)))
    return response.SerializeToString()


def _check_ids(lifecycle: Lifecycle, group_key: str, request: TaskSubmitRequest, qualifies_ids: bool) -> None:
    """Raise KvError if a task id in this part is taken, unless the whole group is a retry of an earlier submission."""

    def exists(task: Task) -> bool:
        id_ = id_in_queue(lifecycle.rows, task.queue, task.id) if qualifies_ids else task.id
        return lifecycle.has_task(id_)

    if not any(map(exists, request.tasks)):
        return
    first_part = read_part(lifecycle, group_key, offset=0)
    final_task = request.tasks[0] if first_part is None else first_part.tasks[0]
    if not exists(final_task):
        raise GROUP_TAKEN.fresh()


def timer_fired(lifecycle: Lifecycle, group_key: str, now: int) -> None:
    """Create or discard the group's next part, or delete its row if no part is left."""
    staged = read_staged(lifecycle, group_key)
    assert staged is not None, f"the timer of the staged group {group_key} has outlived it"
    staged.timer = b""  # the caller has deleted the timer's row
    if staged.taken == staged.stored:
        lifecycle.rows.put(STAGED_GROUPS + group_key.encode(), None)
        return

    if staged.stored < staged.size:
        staged.is_discarded = True  # the submitter has stopped before the last part
    # Another queue may have taken an id meanwhile. No client is there to get an error, so such ids are qualified.
    has_processed_part = process_next_part(lifecycle, group_key, staged, qualifies_ids=True, now=now)
    _save_with_timer(lifecycle, group_key, staged, has_processed_part, now)


def _save_with_timer(
    lifecycle: Lifecycle, group_key: str, staged: StagedGroup, has_processed_part: bool, now: int
) -> None:
    """Store the group, and move its timer."""
    if staged.timer:
        lifecycle.rows.drop(staged.timer)
    continues_at_once = has_processed_part and staged.taken < staged.stored
    time = now if continues_at_once else now + IDLE_SECONDS * SECOND
    timer_number = lifecycle.set_timer(time, STAGED, group_key)
    staged.timer = timer_row(time, timer_number)
    lifecycle.rows.put(STAGED_GROUPS + group_key.encode(), staged.SerializeToString())
