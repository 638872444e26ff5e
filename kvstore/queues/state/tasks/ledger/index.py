"""The index by which tasks are listed newest first. From levels.TASK_INDEX on.

A task has one empty row for each filter, or *selection*, that finds it. The waiting task `t1`, which is named `send`
and is in the queue `mail`, has two:

         state     selection        queue       inverted time of submission   id
    "y"  WAITING   ALL              "mail" 0    NEVER - submitted             "t1"
    "y"  WAITING   BY_NAME "send"   "mail" 0    NEVER - submitted             "t1"
    |---------------- series --------------|    |----------- position -----------|

A list merges several series by position (services/tasks/listing/search.py). Running tasks have no rows, because
the ledger has them in memory.

The rows move whenever the task changes its state. So that this needs no read of its definition, the task carries a
*listing*. It stays in its stored form, since every submission and completion uses it:

    inverted time (8 bytes), bytes that pruning would free (4 bytes), selections (5 bytes each)
"""

from functools import lru_cache
from struct import Struct
from typing import Final
from zlib import crc32

from kvstore.common.queues.task_rules import is_generated_at
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.ledger.storage import Rows
from kvstore.queues.state.tasks.timer_rows import NEVER

TASK_BYTES: Final = 300  # the size of a task's rows, apart from what the client provided
PRUNABLE: Final = 8  # in the index, this is added to the state of the tasks that may be pruned
SPARED: Final = 16  # this is added instead if only a limit may prune them, and not a full store

ALL: Final = b"a\0\0\0\0"  # a selection is a letter and a hash of four bytes, which is zero where none is needed
WORKFLOWS: Final = b"w\0\0\0\0"
BY_NAME: Final = b"n"  # the letter of a selection by name; `selection` appends the hash
BY_PARENT: Final = b"p"

TIME: Final = Struct(">Q")
PRESENT: Final = b""  # the `value` with which `write_rows` adds rows
ABSENT: Final[bytes | None] = None  # the `value` with which it removes them
_HASH: Final = Struct(">I")
_HEAD: Final = Struct(">QI")  # the two numbers with which a listing begins
_TIME_END: Final = 8  # offsets in a listing
_SELECTIONS_START: Final = 12
_SELECTION_BYTES: Final = len(ALL)
_STATE_PREFIXES: Final = [b"y" + bytes((state,)) for state in range(SPARED + PRUNABLE)]


def selection(kind: bytes, text: str) -> bytes:
    """Return the selection for a name or a parent's id. Hashes may collide, so readers must check each task."""
    return kind + _HASH.pack(crc32(text.encode()))


def state_rows(state: int) -> bytes:
    """Return the prefix that all rows of a state share."""
    return _STATE_PREFIXES[state]


def series(state: int, selection_key: bytes, queue: str) -> bytes:
    """Return the prefix that the rows of a series share."""
    return b"%b%b%b\0" % (_STATE_PREFIXES[state], selection_key, queue.encode())


def inverted(time: int) -> bytes:
    """Encode a time so that later times sort first."""
    return TIME.pack(NEVER - min(max(time, 0), NEVER))


def listing_of(task: Task, size: int, submitted: int) -> bytes:
    """Return the listing of a task whose definition has `size` bytes."""
    id_ = task.id
    name = task.name
    # A task that pruning does not delete entirely keeps its id and its name.
    is_deleted = is_generated_at(id_, submitted) and not task.is_prunable
    prunable_bytes = size + TASK_BYTES if is_deleted else max(size - len(id_) - len(name), 0)

    inverted_time = NEVER - submitted
    listing = _HEAD.pack(inverted_time, prunable_bytes) + ALL + selection(BY_NAME, name)
    if task.HasField("parent"):
        listing += selection(BY_PARENT, task.parent.id)
    if task.is_workflow:
        listing += WORKFLOWS
    return listing


def is_run(listing: bytes) -> bool:
    """Whether the listing is that of a workflow run, whose last selection is WORKFLOWS."""
    return listing.endswith(WORKFLOWS)


def selections(listing: bytes) -> list[bytes]:
    return _split_selections(listing[_SELECTIONS_START:])


def _split_selections(joined_selections: bytes) -> list[bytes]:
    return [
        joined_selections[start : start + _SELECTION_BYTES]
        for start in range(0, len(joined_selections), _SELECTION_BYTES)
    ]


def prunable_definition_bytes(listing: bytes) -> int:
    size: int = _HEAD.unpack_from(listing)[1]
    return size


def position(listing: bytes, id_: str) -> bytes:
    """Return the suffix of a task's row keys, by which the tasks of all series are ordered."""
    return listing[:_TIME_END] + id_.encode()


def write_rows(rows: Rows, listing: bytes, queue: str, id_: str, state: int, value: bytes | None) -> None:
    """Add a task's rows in a state (PRESENT), or remove them (ABSENT). A task without a listing has none."""
    if listing:
        all_series = _all_series(state, listing[_SELECTIONS_START:], queue)
        rows.put_indexes(all_series, listing[:_TIME_END] + id_.encode(), value)  # `position`, inlined for speed


@lru_cache(maxsize=1024)  # most tasks have the same queue and name as a recent task
def _all_series(state: int, joined_selections: bytes, queue: str) -> tuple[bytes, ...]:
    return tuple([series(state, part, queue) for part in _split_selections(joined_selections)])
