"""The rows of a task group that is submitted in parts (staging.py), and the space that they take.

    a KEY          -> StagedGroup
    c KEY OFFSET   -> TaskSubmitRequest    a part whose tasks have not been created yet

These fields of a StagedGroup count its parts:

    stored           the number of tasks that have arrived, and so the offset of the next part to arrive
    taken            how many of those have been created or discarded, and so the offset of the oldest stored part
    stored_bytes     the size of all tasks that have arrived
    reserved_bytes   the space that is reserved for the failures of the stored tasks
    is_counted       whether the parts count towards the usage of their queues
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import StagedGroup, Task, TaskSubmitRequest
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import failure_bytes

STAGED_GROUPS: Final = b"a"
PARTS: Final = b"c"
_OFFSET: Final = Struct(">I")


class StoredPart(NamedTuple):
    tasks: Sequence[Task]
    size: int  # of its row's value, in bytes


def read_staged(lifecycle: Lifecycle, group_key: str) -> StagedGroup | None:
    encoded = lifecycle.rows.get(STAGED_GROUPS + group_key.encode())
    return None if encoded is None else StagedGroup.FromString(encoded)


def read_part(lifecycle: Lifecycle, group_key: str, offset: int) -> StoredPart | None:
    encoded = lifecycle.rows.get_large(_part_row(group_key, offset))
    if encoded is None:
        return None
    return StoredPart(TaskSubmitRequest.FromString(encoded).tasks, len(encoded))


def store_part(lifecycle: Lifecycle, group_key: str, staged: StagedGroup, part: Sequence[Task]) -> None:
    encoded = TaskSubmitRequest(tasks=part).SerializeToString()
    lifecycle.rows.put_large(_part_row(group_key, staged.stored), encoded)
    lifecycle.mark_indexed_if_empty()
    _count_usage(lifecycle, staged, part, sign=1)
    lifecycle.ledger.totals.bytes += len(encoded) + TASK_BYTES * len(part)
    staged.stored += len(part)
    if lifecycle.level >= levels.FINISHED_LIMIT:
        staged.stored_bytes += sum([task.ByteSize() + TASK_BYTES for task in part])
        _reserve_failure_space(lifecycle, staged, sum(map(failure_bytes, part)))


def release_part(lifecycle: Lifecycle, staged: StagedGroup, part: StoredPart) -> None:
    """Release a part's usage and reserved space. Call this before creating its tasks, which changes their sizes."""
    _count_usage(lifecycle, staged, part.tasks, sign=-1)
    # The parts that arrived at an earlier feature level have reserved nothing.
    reserved = min(sum(map(failure_bytes, part.tasks)), staged.reserved_bytes)
    _reserve_failure_space(lifecycle, staged, -reserved)


def delete_part(lifecycle: Lifecycle, group_key: str, staged: StagedGroup, part: StoredPart) -> None:
    """Delete the oldest stored part, whose tasks have been created or discarded."""
    lifecycle.rows.delete_large(_part_row(group_key, staged.taken), part.size)
    lifecycle.ledger.totals.bytes -= part.size + TASK_BYTES * len(part.tasks)
    staged.taken += len(part.tasks)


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


def _part_row(group_key: str, offset: int) -> bytes:
    return PARTS + group_key.encode() + _OFFSET.pack(offset)
