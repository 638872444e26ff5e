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
    queue          the final task's queue; once that task exists, the group's serial is appended to identify the group
    is_discarded   whether the remaining parts are dropped instead of created
"""

from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct
from typing import Final

from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import FAILED, StagedGroup, Task, TaskSubmitRequest, TaskSubmitResponse
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.admission.limits import has_room_later
from kvstore.state.tasks.admission.quotas import check_new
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


def submit_part(tasks: Lifecycle, group: WriteGroup, request: TaskSubmitRequest, user: str) -> bytes | KvError | None:
    """Store a part of a group, or create the tasks of a committed group's next part.

    A request without tasks only asks for the next part to be created.
    Returns the encoded response, or None if the part is not the first and no earlier part is stored.
    """
    # The key includes the user, so that no user can add to another user's group.
    key = blake2b(f"{user}\0{request.part.group}".encode(), digest_size=16).hexdigest()
    offset = request.part.offset
    staged = _read(tasks, key)
    if staged is None:
        if not request.tasks:
            return b""  # timers have already created the remaining tasks
        if offset:
            return None
        final_task = request.tasks[0]
        staged = StagedGroup(size=final_task.waits_for + 1, queue=final_task.queue, is_counted=tasks.has_index)

    fits = offset <= staged.stored and offset + len(request.tasks) <= staged.size
    if not fits or _is_abandoned(staged):
        raise PART_LOST.fresh()

    is_repeated = offset < staged.stored
    isolates = tasks.isolates(group)
    if request.tasks and not is_repeated:
        check_new(tasks, group, request.tasks, staged.stored_bytes)
        _check_ids(tasks, key, request, isolates)
        _store_part(tasks, key, staged, request.tasks)

    has_advanced = False
    if staged.stored == staged.size:
        has_advanced = _take_part(tasks, key, staged, isolates, group.entry_time)
    _write(tasks, key, staged, has_advanced, group.entry_time)
    if _is_abandoned(staged):
        return NO_ROOM  # not raised, since a request that raises must have changed nothing

    response = TaskSubmitResponse(repeated=is_repeated, group=staged.id)
    if has_advanced:
        response.pending = staged.size - staged.taken
    if staged.is_discarded and tasks.has_transactions:
        response.duplicates.extend(range(len(request.tasks)))
    return response.SerializeToString()


def _is_abandoned(staged: StagedGroup) -> bool:
    """Whether the group was discarded before it had a final task."""
    return staged.is_discarded and not staged.id


def _store_part(tasks: Lifecycle, key: str, staged: StagedGroup, part: Sequence[Task]) -> None:
    encoded = TaskSubmitRequest(tasks=part).SerializeToString()
    tasks.rows.put_large(_part_row(key, staged.stored), encoded)
    tasks.note_if_empty()
    _count_usage(tasks, staged, part, sign=1)
    tasks.ledger.totals.bytes += len(encoded) + TASK_BYTES * len(part)
    staged.stored += len(part)
    if tasks.has_finished_limit:
        staged.stored_bytes += sum([task.ByteSize() + TASK_BYTES for task in part])
        _reserve(tasks, staged, sum(map(failure_bytes, part)))


def _check_ids(tasks: Lifecycle, key: str, request: TaskSubmitRequest, isolates: bool) -> None:
    """Raise KvError if a task id in this part is taken, unless the whole group is a retry of an earlier submission."""

    def exists(task: Task) -> bool:
        id_ = id_in_queue(tasks.rows, task.queue, task.id) if isolates else task.id
        return tasks.is_known(id_)

    if not any(map(exists, request.tasks)):
        return
    encoded = tasks.rows.get_large(_part_row(key, offset=0))
    first_part = request if encoded is None else TaskSubmitRequest.FromString(encoded)
    final_task = first_part.tasks[0]
    if not exists(final_task):
        raise GROUP_TAKEN.fresh()


def timer_fired(tasks: Lifecycle, key: str, now: int) -> None:
    """Create or discard the group's next part, or delete its row if no part is left."""
    staged = _read(tasks, key)
    assert staged is not None, f"the timer of the staged group {key} has outlived it"
    staged.timer = b""  # the caller has deleted the timer's row
    if staged.taken == staged.stored:
        tasks.rows.put(STAGED_GROUPS + key.encode(), None)
        return

    if staged.stored < staged.size:
        staged.is_discarded = True  # the submitter has stopped before the last part
    has_advanced = _take_part(tasks, key, staged, isolates=True, now=now)
    _write(tasks, key, staged, has_advanced, now)


def _take_part(tasks: Lifecycle, key: str, staged: StagedGroup, isolates: bool, now: int) -> bool:
    """Create or discard the tasks of the next part. Returns False if no part is left, or there are too many queues."""
    row = _part_row(key, staged.taken)
    encoded = tasks.rows.get_large(row)
    if encoded is None:
        return False
    part = TaskSubmitRequest.FromString(encoded).tasks
    # Charge this work to the counter that limits how many timers one request fires.
    tasks.rows.large_bytes += STEP_BYTES * len(part)

    if staged.id and tasks.group_identity(staged.id) != staged.queue:
        staged.is_discarded = True  # the group's final task was cancelled and has been deleted
    has_room = all(has_room_later(tasks.ledger, task.queue) for task in part)
    if not has_room and not staged.is_discarded:
        if staged.id:
            return False  # some tasks exist already, so the rest must wait for room
        staged.is_discarded = True

    _count_usage(tasks, staged, part, sign=-1)
    # The parts that arrived at an earlier feature level have reserved nothing.
    reserved = min(sum(map(failure_bytes, part)), staged.reserved_bytes)
    _reserve(tasks, staged, -reserved)
    if not staged.is_discarded:
        _create(tasks, staged, part, isolates, now)
    tasks.rows.delete_large(row, len(encoded))
    tasks.ledger.totals.bytes -= len(encoded) + TASK_BYTES * len(part)
    staged.taken += len(part)
    return True


def _reserve(tasks: Lifecycle, staged: StagedGroup, size: int) -> None:
    """Reserve space for what the failures of the staged tasks may add. A negative `size` releases it."""
    staged.reserved_bytes += size
    tasks.ledger.totals.bytes += size


def _count_usage(tasks: Lifecycle, staged: StagedGroup, part: Sequence[Task], sign: int) -> None:
    """Add a part to the usage of its queues, or with a `sign` of -1 subtract it."""
    if not staged.is_counted:
        return
    for task in part:
        tasks.ledger.usage.add(task.queue, sign * (task.ByteSize() + TASK_BYTES))


def _create(tasks: Lifecycle, staged: StagedGroup, part: Sequence[Task], isolates: bool, now: int) -> None:
    """Create the tasks of a part. `isolates` says whether ids that other queues have taken are replaced."""
    if isolates:
        for task in part:
            task.id = id_in_queue(tasks.rows, task.queue, task.id)
    if not staged.id:
        staged.id = part[0].id
        staged.is_discarded = tasks.is_known(staged.id)  # the group has been submitted before
    if staged.is_discarded:
        return
    for task in part:
        # Every task but the final one names the final task.
        task.then = "" if task.waits_for else staged.id
    conflicting_ids = [task.id for task in part if tasks.is_known(task.id)]
    tasks.create_all(part, now)
    if not staged.taken:
        staged.queue += tasks.groups.serial(staged.id)
    if conflicting_ids:
        _fail_final_task(tasks, staged.id, conflicting_ids[0], now)


def _fail_final_task(tasks: Lifecycle, id_: str, taken_id: str, now: int) -> None:
    is_waiting = tasks.groups.left(id_) is not None and read_end(tasks.rows, id_) is None
    if is_waiting:
        error = f"another task took the id {taken_id} while the group was being submitted, so it cannot complete"
        tasks.end(new_delivery(read_options(tasks.rows, id_)), FAILED, now, error=error)


def _read(tasks: Lifecycle, key: str) -> StagedGroup | None:
    encoded = tasks.rows.get(STAGED_GROUPS + key.encode())
    return None if encoded is None else StagedGroup.FromString(encoded)


def _write(tasks: Lifecycle, key: str, staged: StagedGroup, has_advanced: bool, now: int) -> None:
    """Store the group, and move its timer."""
    if staged.timer:
        tasks.rows.drop(staged.timer)
    continues_at_once = has_advanced and staged.taken < staged.stored
    time = now if continues_at_once else now + IDLE_SECONDS * SECOND
    staged.timer = timer_row(time, tasks.set_timer(time, STAGED, key))
    tasks.rows.put(STAGED_GROUPS + key.encode(), staged.SerializeToString())


def _part_row(key: str, offset: int) -> bytes:
    return PARTS + key.encode() + _OFFSET.pack(offset)
