"""Groups that are too large for one request. Either all their tasks are created or none. From LEVEL_DELIVERY on.

    a KEY                 -> StagedGroup
    c KEY OFFSET          -> TaskSubmitRequest    a part whose tasks have not been created yet

The parts are stored where no worker or reader sees them, and the arrival of the last one commits the group. Its tasks
are then created one part at a time, so that no entry takes long. The submitter requests these steps, and a timer takes
over if it does not. The same timer discards the parts of a submitter that stopped before the last one.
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
from kvstore.state.tasks.lifecycle import Lifecycle, new_delivery
from kvstore.state.tasks.options import failure_bytes
from kvstore.state.tasks.reads import read_end, read_options
from kvstore.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.state.tasks.tables.index import TASK_BYTES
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


def submit_part(tasks: Lifecycle, group: WriteGroup, wanted: TaskSubmitRequest, user: str) -> bytes | KvError | None:
    """Store a part of a group, or create the tasks of a committed group's next part.

    Returns None if the part is not the first and no earlier part is stored.
    """
    # The key includes the user, so that no user can add to another user's group.
    key = blake2b(f"{user}\0{wanted.part.group}".encode(), digest_size=16).hexdigest()
    offset = wanted.part.offset
    staged = _read(tasks, key)
    if staged is None:
        if not wanted.tasks:
            return b""  # timers have already created the remaining tasks
        if offset:
            return None
        staged = StagedGroup(
            size=wanted.tasks[0].waits_for + 1, queue=wanted.tasks[0].queue, is_counted=tasks.has_index
        )
    if offset > staged.stored or offset + len(wanted.tasks) > staged.size or (staged.is_discarded and not staged.id):
        raise PART_LOST.fresh()
    is_repeated = offset < staged.stored
    isolates = tasks.isolates(group)
    now = group.entry_time
    if wanted.tasks and not is_repeated:
        check_new(tasks, group, wanted.tasks, staged.stored_bytes)
        _check_ids(tasks, key, wanted, isolates)
        part = TaskSubmitRequest(tasks=wanted.tasks).SerializeToString()
        tasks.rows.put_large(_part_row(key, offset), part)
        tasks.note_if_empty()
        _count(tasks, staged, wanted.tasks, 1)
        tasks.ledger.totals.bytes += len(part) + TASK_BYTES * len(wanted.tasks)
        staged.stored += len(wanted.tasks)
        if tasks.has_finished_limit:
            staged.stored_bytes += sum([task.ByteSize() + TASK_BYTES for task in wanted.tasks])
            _reserve(tasks, staged, sum(map(failure_bytes, wanted.tasks)))
    has_advanced = staged.stored == staged.size and _take_part(tasks, key, staged, isolates, now)
    _write(tasks, key, staged, has_advanced, now)
    if staged.is_discarded and not staged.id:
        return NO_ROOM
    pending = staged.size - staged.taken if has_advanced else 0
    duplicates = range(len(wanted.tasks) if staged.is_discarded and tasks.has_transactions else 0)
    response = TaskSubmitResponse(repeated=is_repeated, group=staged.id, pending=pending, duplicates=duplicates)
    return response.SerializeToString()


def _check_ids(tasks: Lifecycle, key: str, wanted: TaskSubmitRequest, isolates: bool) -> None:
    """Raise KvError if a task id in this part is taken, unless the whole group is a retry of an earlier submission."""

    def exists(task: Task) -> bool:
        return tasks.is_known(id_in_queue(tasks.rows, task.queue, task.id) if isolates else task.id)

    if any(map(exists, wanted.tasks)):
        first = tasks.rows.get_large(_part_row(key, 0))
        if not exists((wanted if first is None else TaskSubmitRequest.FromString(first)).tasks[0]):
            raise GROUP_TAKEN.fresh()


def timer_fired(tasks: Lifecycle, key: str, now: int) -> None:
    staged = _read(tasks, key)
    assert staged is not None, f"the timer of the staged group {key} has outlived it"
    staged.timer = b""
    if staged.taken == staged.stored:
        tasks.rows.put(STAGED_GROUPS + key.encode(), None)
        return
    staged.is_discarded = staged.is_discarded or staged.stored < staged.size
    _write(tasks, key, staged, _take_part(tasks, key, staged, True, now), now)


def _take_part(tasks: Lifecycle, key: str, staged: StagedGroup, isolates: bool, now: int) -> bool:
    """Create or discard the tasks of the next part. Returns False if no part is left, or there are too many queues."""
    row = _part_row(key, staged.taken)
    encoded = tasks.rows.get_large(row)
    if encoded is None:
        return False
    part = TaskSubmitRequest.FromString(encoded).tasks
    tasks.rows.large_bytes += STEP_BYTES * len(part)
    if staged.id and tasks.group_identity(staged.id) != staged.queue:
        staged.is_discarded = True  # the group's final task was cancelled and has been deleted
    if not (staged.is_discarded or all(has_room_later(tasks.ledger, task.queue) for task in part)):
        if staged.id:
            return False
        staged.is_discarded = True
    _count(tasks, staged, part, -1)
    # The parts that arrived at an earlier feature level have reserved nothing.
    _reserve(tasks, staged, -min(sum(map(failure_bytes, part)), staged.reserved_bytes))
    if not staged.is_discarded:
        _create(tasks, staged, part, isolates, now)
    tasks.rows.delete_large(row, len(encoded))
    tasks.ledger.totals.bytes -= len(encoded) + TASK_BYTES * len(part)
    staged.taken += len(part)
    return True


def _reserve(tasks: Lifecycle, staged: StagedGroup, size: int) -> None:
    staged.reserved_bytes += size
    tasks.ledger.totals.bytes += size


def _count(tasks: Lifecycle, staged: StagedGroup, part: Sequence[Task], sign: int) -> None:
    for task in part if staged.is_counted else ():
        tasks.ledger.usage.add(task.queue, sign * (task.ByteSize() + TASK_BYTES))


def _create(tasks: Lifecycle, staged: StagedGroup, part: Sequence[Task], isolates: bool, now: int) -> None:
    if isolates:
        for task in part:
            task.id = id_in_queue(tasks.rows, task.queue, task.id)
    if not staged.id:
        staged.id = part[0].id
        staged.is_discarded = tasks.is_known(staged.id)  # the group has been submitted before
    if staged.is_discarded:
        return
    for task in part:
        task.then = "" if task.waits_for else staged.id
    taken = next((task.id for task in part if tasks.is_known(task.id)), None)
    tasks.create_all(part, now)
    if not staged.taken:
        staged.queue += tasks.groups.serial(staged.id)
    if taken is not None and tasks.groups.left(staged.id) is not None and read_end(tasks.rows, staged.id) is None:
        error = f"another task took the id {taken} while the group was being submitted, so it cannot complete"
        tasks.end(new_delivery(read_options(tasks.rows, staged.id)), FAILED, now, error=error)


def _read(tasks: Lifecycle, key: str) -> StagedGroup | None:
    found = tasks.rows.get(STAGED_GROUPS + key.encode())
    return None if found is None else StagedGroup.FromString(found)


def _write(tasks: Lifecycle, key: str, staged: StagedGroup, has_advanced: bool, now: int) -> None:
    """Store the group, and move its timer."""
    if staged.timer:
        tasks.rows.drop(staged.timer)
    time = now if has_advanced and staged.taken < staged.stored else now + IDLE_SECONDS * SECOND
    staged.timer = timer_row(time, tasks.set_timer(time, STAGED, key))
    tasks.rows.put(STAGED_GROUPS + key.encode(), staged.SerializeToString())


def _part_row(key: str, offset: int) -> bytes:
    return PARTS + key.encode() + _OFFSET.pack(offset)
