"""Groups that are too large for one request. Either all their tasks are created or none. From LEVEL_DELIVERY on.

    a KEY                 -> StagedGroup
    c KEY OFFSET          -> TaskSubmitRequest    a part whose tasks have not been created yet

The parts are stored where no worker or reader sees them, and the arrival of the last one commits the group. Its tasks
are then created one part at a time, so that no entry takes long. The submitter requests these steps, and a timer takes
over if it does not. The same timer discards the parts of a submitter that stopped before the last one.

The first task of the first part is the group's *final task*, which waits for all others. A StagedGroup has:

    size           the number of tasks in the whole group
    stored         how many of them have arrived
    taken          how many of those have been created or discarded
    id             the id of the final task; empty until the first part has been taken
    queue          the final task's queue; once that task exists, the group's identity (see `_is_orphaned`)
    is_discarded   whether the remaining parts are dropped instead of created

For example, a group of 2,500 tasks arrives in parts at the offsets 0, 1000 and 2000. The third request brings `stored`
to 2,500 and creates the first part, so `taken` is 1,000. Two further steps create the other two parts.
"""

from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct
from typing import Final

from kvstore.errors import Code, KvError
from kvstore.mvcc.schema import LEVEL_FINISHED_LIMIT, LEVEL_TASK_INDEX, LEVEL_TRANSACTIONS
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import FAILED, StagedGroup, Task, TaskSubmitRequest, TaskSubmitResponse
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.admission.limits import has_room_later
from kvstore.state.tasks.admission.quotas import admit_tasks
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle, new_delivery
from kvstore.state.tasks.options import failure_bytes
from kvstore.state.tasks.reads import read_end, read_options
from kvstore.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.state.tasks.timer_rows import SECOND, STAGED, STEP_BYTES, timer_row

# How long a partly submitted group waits for its next part. A retry of the last part is also recognised for this long.
IDLE_SECONDS: Final = 60

PART_LOST: Final = KvError(
    Code.FAILED_PRECONDITION,
    f"kvstore: the group was not submitted: its parts must arrive in order and at most {IDLE_SECONDS} s apart",
)
NO_ROOM: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: the group was not submitted: there are too many queues")

STAGED_GROUPS: Final = b"a"
PARTS: Final = b"c"
_OFFSET: Final = Struct(">I")


def submit_part(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, user: str
) -> bytes | KvError | None:
    """Store a part of a group, or create the tasks of a committed group's next part.

    A request without tasks only asks for the next part to be created.
    Returns the encoded response, or None if the part is not the first and no earlier part is stored.
    """
    # The key includes the user, so that no user can add to another user's group.
    group_key = blake2b(f"{user}\0{request.part.group}".encode(), digest_size=16).hexdigest()
    offset = request.part.offset
    staged = _read_staged(lifecycle, group_key)
    if staged is None:
        if not request.tasks:
            return b""  # timers have already created the remaining tasks
        if offset > 0:
            return None
        final_task = request.tasks[0]
        staged = StagedGroup(
            size=final_task.waits_for + 1, queue=final_task.queue, is_counted=lifecycle.level >= LEVEL_TASK_INDEX
        )

    leaves_gap = offset > staged.stored
    exceeds_group = offset + len(request.tasks) > staged.size
    if leaves_gap or exceeds_group or _is_abandoned(staged):
        raise PART_LOST.fresh()

    is_repeated = offset < staged.stored
    qualifies_ids = lifecycle.isolates_queues(write_group)
    if request.tasks and not is_repeated:
        admit_tasks(lifecycle, write_group, request.tasks, staged.stored_bytes)
        _check_ids(lifecycle, group_key, request, qualifies_ids)
        _store_part(lifecycle, group_key, staged, request.tasks)

    has_processed_part = False
    is_committed = staged.stored == staged.size
    if is_committed:
        has_processed_part = _process_next_part(lifecycle, group_key, staged, qualifies_ids, write_group.entry_time)
    _save_with_timer(lifecycle, group_key, staged, has_processed_part, write_group.entry_time)
    if _is_abandoned(staged):
        return NO_ROOM  # not raised, since a request that raises must have changed nothing

    response = TaskSubmitResponse(repeated=is_repeated, group=staged.id)
    if has_processed_part:
        response.pending = staged.size - staged.taken
    if staged.is_discarded and lifecycle.level >= LEVEL_TRANSACTIONS:
        response.duplicates.extend(range(len(request.tasks)))
    return response.SerializeToString()


def _has_final_task(staged: StagedGroup) -> bool:
    return staged.id != ""


def _is_orphaned(lifecycle: Lifecycle, staged: StagedGroup) -> bool:
    """Whether the group's final task was cancelled and deleted while parts were still waiting.

    Another task may have taken its id since. So this compares the group's identity: its queue and a serial number.
    """
    original_identity = staged.queue
    return _has_final_task(staged) and lifecycle.group_identity(staged.id) != original_identity


def _is_abandoned(staged: StagedGroup) -> bool:
    """Whether the group was discarded before it had a final task."""
    return staged.is_discarded and not _has_final_task(staged)


def _store_part(lifecycle: Lifecycle, group_key: str, staged: StagedGroup, part: Sequence[Task]) -> None:
    encoded = TaskSubmitRequest(tasks=part).SerializeToString()
    lifecycle.rows.put_large(_part_row(group_key, staged.stored), encoded)
    lifecycle.mark_indexed_if_empty()
    _count_usage(lifecycle, staged, part, sign=1)
    lifecycle.ledger.totals.bytes += len(encoded) + TASK_BYTES * len(part)
    staged.stored += len(part)
    if lifecycle.level >= LEVEL_FINISHED_LIMIT:
        staged.stored_bytes += sum([task.ByteSize() + TASK_BYTES for task in part])
        _reserve_failure_space(lifecycle, staged, sum(map(failure_bytes, part)))


def _check_ids(lifecycle: Lifecycle, group_key: str, request: TaskSubmitRequest, qualifies_ids: bool) -> None:
    """Raise KvError if a task id in this part is taken, unless the whole group is a retry of an earlier submission."""

    def exists(task: Task) -> bool:
        id_ = id_in_queue(lifecycle.rows, task.queue, task.id) if qualifies_ids else task.id
        return lifecycle.has_task(id_)

    if not any(map(exists, request.tasks)):
        return
    encoded = lifecycle.rows.get_large(_part_row(group_key, offset=0))
    first_part = request if encoded is None else TaskSubmitRequest.FromString(encoded)
    final_task = first_part.tasks[0]
    if not exists(final_task):
        raise GROUP_TAKEN.fresh()


def timer_fired(lifecycle: Lifecycle, group_key: str, now: int) -> None:
    """Create or discard the group's next part, or delete its row if no part is left."""
    staged = _read_staged(lifecycle, group_key)
    assert staged is not None, f"the timer of the staged group {group_key} has outlived it"
    staged.timer = b""  # the caller has deleted the timer's row
    if staged.taken == staged.stored:
        lifecycle.rows.put(STAGED_GROUPS + group_key.encode(), None)
        return

    if staged.stored < staged.size:
        staged.is_discarded = True  # the submitter has stopped before the last part
    has_processed_part = _process_next_part(lifecycle, group_key, staged, qualifies_ids=True, now=now)
    _save_with_timer(lifecycle, group_key, staged, has_processed_part, now)


def _process_next_part(
    lifecycle: Lifecycle, group_key: str, staged: StagedGroup, qualifies_ids: bool, now: int
) -> bool:
    """Create or discard the tasks of the next part. Returns False if no part is left, or there are too many queues."""
    row = _part_row(group_key, staged.taken)
    encoded = lifecycle.rows.get_large(row)
    if encoded is None:
        return False
    part = TaskSubmitRequest.FromString(encoded).tasks
    lifecycle.rows.charge_work(STEP_BYTES * len(part))

    if _is_orphaned(lifecycle, staged):
        staged.is_discarded = True
    has_room = all(has_room_later(lifecycle.ledger, task.queue) for task in part)
    if not has_room and not staged.is_discarded:
        if _has_final_task(staged):
            return False  # some tasks exist already, so the rest must wait for room
        staged.is_discarded = True

    _count_usage(lifecycle, staged, part, sign=-1)
    # The parts that arrived at an earlier feature level have reserved nothing.
    reserved = min(sum(map(failure_bytes, part)), staged.reserved_bytes)
    _reserve_failure_space(lifecycle, staged, -reserved)
    if not staged.is_discarded:
        _create_tasks(lifecycle, staged, part, qualifies_ids, now)
    lifecycle.rows.delete_large(row, len(encoded))
    lifecycle.ledger.totals.bytes -= len(encoded) + TASK_BYTES * len(part)
    staged.taken += len(part)
    return True


def _reserve_failure_space(lifecycle: Lifecycle, staged: StagedGroup, size: int) -> None:
    """Reserve space for what the failures of the staged tasks may add. A negative `size` releases it."""
    staged.reserved_bytes += size
    lifecycle.ledger.totals.bytes += size


def _count_usage(lifecycle: Lifecycle, staged: StagedGroup, part: Sequence[Task], sign: int) -> None:
    """Add a part to the usage of its queues, or with a `sign` of -1 subtract it."""
    if not staged.is_counted:
        return
    for task in part:
        lifecycle.ledger.usage.add(task.queue, sign * (task.ByteSize() + TASK_BYTES))


def _create_tasks(
    lifecycle: Lifecycle, staged: StagedGroup, part: Sequence[Task], qualifies_ids: bool, now: int
) -> None:
    """Create the tasks of a part. `qualifies_ids` says whether ids that other queues have taken are replaced."""
    if qualifies_ids:
        for task in part:
            task.id = id_in_queue(lifecycle.rows, task.queue, task.id)
    if not _has_final_task(staged):
        staged.id = part[0].id
        staged.is_discarded = lifecycle.has_task(staged.id)  # the group has been submitted before
    if staged.is_discarded:
        return
    for task in part:
        # Every task but the final one names the final task.
        task.then = "" if task.waits_for else staged.id
    conflicting_ids = [task.id for task in part if lifecycle.has_task(task.id)]
    lifecycle.create_all(part, now)
    is_first_part = staged.taken == 0
    if is_first_part:
        # From now on, this field holds the identity that `_is_orphaned` compares.
        staged.queue += lifecycle.groups.serial(staged.id)
    if conflicting_ids:
        _fail_final_task(lifecycle, staged.id, conflicting_ids[0], now)


def _fail_final_task(lifecycle: Lifecycle, id_: str, conflicting_id: str, now: int) -> None:
    is_waiting = lifecycle.groups.pending_count(id_) is not None and read_end(lifecycle.rows, id_) is None
    if is_waiting:
        error = f"another task took the id {conflicting_id} while the group was being submitted, so it cannot complete"
        lifecycle.finish(new_delivery(read_options(lifecycle.rows, id_)), FAILED, now, error=error)


def _read_staged(lifecycle: Lifecycle, group_key: str) -> StagedGroup | None:
    encoded = lifecycle.rows.get(STAGED_GROUPS + group_key.encode())
    return None if encoded is None else StagedGroup.FromString(encoded)


def _save_with_timer(
    lifecycle: Lifecycle, group_key: str, staged: StagedGroup, has_processed_part: bool, now: int
) -> None:
    """Store the group, and move its timer."""
    if staged.timer:
        lifecycle.rows.drop(staged.timer)
    continues_at_once = has_processed_part and staged.taken < staged.stored
    time = now if continues_at_once else now + IDLE_SECONDS * SECOND
    staged.timer = timer_row(time, lifecycle.set_timer(time, STAGED, group_key))
    lifecycle.rows.put(STAGED_GROUPS + group_key.encode(), staged.SerializeToString())


def _part_row(group_key: str, offset: int) -> bytes:
    return PARTS + group_key.encode() + _OFFSET.pack(offset)
