"""The index by which tasks are listed newest first. From LEVEL_TASK_INDEX on.

    y STATE SELECTION QUEUE 0 ~TIME ID

A task has one row in each of its *selections*: all tasks, the tasks with its name, the children of its parent, and the
workflow runs. The rows that share everything before the time are a *series*, and a list merges series
(services/tasks/search.py). A running task has no rows, because the ledger has it in memory; so a task that starts at
once is written to the index only when it finishes. A subscription's message is indexed only while it is a dead letter.

A task's *listing* has all that is needed to move its rows without reading its definition:

    inverted submission time (8 bytes), prunable bytes (4 bytes), selections (5 bytes each)
"""

from functools import lru_cache
from struct import Struct
from typing import Final
from zlib import crc32

from kvstore.common.task_rules import is_generated_at
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.ledger.storage import Rows
from kvstore.state.tasks.timer_rows import NEVER

TASK_BYTES: Final = 300  # the size of a task's rows, apart from what the client provided
PRUNABLE: Final = 8  # in the index, this is added to the state of the tasks that may be pruned

ALL: Final = b"a\0\0\0\0"  # a selection is a letter and a hash of four bytes, which is zero where none is needed
WORKFLOWS: Final = b"w\0\0\0\0"
BY_NAME: Final = b"n"  # the letter of a selection by name; `selection` appends the hash
BY_PARENT: Final = b"p"

TIME: Final = Struct(">Q")
PRESENT: Final = b""  # the `value` with which `write_rows` adds rows
ABSENT: Final[bytes | None] = None  # the `value` with which it removes them
_HASH: Final = Struct(">I")
# The start of a listing: the inverted submission time, and how many bytes of the definition pruning would free.
_HEAD: Final = Struct(">QI")
_SELECTION_BYTES: Final = len(ALL)
_STATE_PREFIXES: Final = [b"y" + bytes((state,)) for state in range(2 * PRUNABLE)]


def selection(kind: bytes, text: str) -> bytes:
    """Return the selection for a name or a parent's id. Hashes may collide, so readers must check each task."""
    return kind + _HASH.pack(crc32(text.encode()))


def state_rows(state: int) -> bytes:
    return _STATE_PREFIXES[state]


def series(state: int, selected: bytes, queue: str) -> bytes:
    """Return the prefix that the rows of a series share."""
    return b"%b%b%b\0" % (_STATE_PREFIXES[state], selected, queue.encode())


def inverted(time: int) -> bytes:
    """Encode a time so that later times sort first."""
    return TIME.pack(NEVER - min(max(time, 0), NEVER))


def listing_of(task: Task, size: int, submitted: int) -> bytes:
    """Return the listing of a task whose definition has `size` bytes."""
    id_ = task.id
    name = task.name
    # Pruning deletes a task entirely if its id was generated. Any other task keeps its id and its name.
    is_generated = is_generated_at(id_, submitted)
    prunable = size + TASK_BYTES if is_generated else max(size - len(id_) - len(name), 0)

    listing = _HEAD.pack(NEVER - submitted, prunable) + ALL + selection(BY_NAME, name)
    if task.HasField("parent"):
        listing += selection(BY_PARENT, task.parent.id)
    if task.is_workflow:
        listing += WORKFLOWS
    return listing


def is_run(listing: bytes) -> bool:
    """Whether the listing is that of a workflow run."""
    return listing.endswith(WORKFLOWS)


def selections(listing: bytes) -> list[bytes]:
    return _split_selections(listing[_HEAD.size :])


def _split_selections(selected: bytes) -> list[bytes]:
    return [selected[start : start + _SELECTION_BYTES] for start in range(0, len(selected), _SELECTION_BYTES)]


def prunable_definition_bytes(listing: bytes) -> int:
    size: int
    _, size = _HEAD.unpack_from(listing)
    return size


def position(listing: bytes, id_: str) -> bytes:
    """Return the suffix of a task's row keys, by which the tasks of all series are ordered."""
    return listing[: TIME.size] + id_.encode()


def write_rows(rows: Rows, listing: bytes, queue: str, id_: str, state: int, value: bytes | None) -> None:
    """Add a task's rows in a state (PRESENT), or remove them (ABSENT). A task without a listing has none."""
    if listing:
        all_series = _all_series(state, listing[_HEAD.size :], queue)
        rows.put_indexes(all_series, listing[:8] + id_.encode(), value)  # `position`, inlined for speed


@lru_cache(maxsize=1024)  # most tasks have the same queue and name as a recent task
def _all_series(state: int, selected: bytes, queue: str) -> tuple[bytes, ...]:
    return tuple([series(state, part, queue) for part in _split_selections(selected)])
