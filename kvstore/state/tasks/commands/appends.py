"""Appends: a worker appends an entry to the journal of a workflow run, together with a transaction and tasks.

The fencing token keeps an earlier attempt from writing. `Checkpoint.after` keeps a request that is sent twice, or a
step that has run twice, from committing twice.
"""

from typing import Final

from kvstore import errors
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    Checkpoint,
    Delivery,
    JournalEntry,
    JournalHead,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskParent,
)
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.attempts import STALE_ATTEMPT, check_following, create_following, held_attempt
from kvstore.state.tasks.commands.txns import run_txn, with_txn
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import read_options
from kvstore.state.tasks.tables.journals import NOT_A_RUN, RECORD_BYTES_MAX, RECORDS_MAX

DEPTH_MAX: Final = 50  # levels of children
# A run whose journal is full can still continue as new, fail or be cancelled: those entries get twice the room.
_CLOSING_ROOM: Final = 2
_CLOSING: Final = (JournalEntry.CANCELLING, JournalEntry.CONTINUED, JournalEntry.FAILED)

JOURNAL_FULL: Final = KvError(
    Code.FAILED_PRECONDITION,
    f"{errors.JOURNAL_FULL}it may have {RECORDS_MAX} entries with {RECORD_BYTES_MAX >> 20} MiB; "
    "let a long loop call continue_as_new",
)
TOO_DEEP: Final = KvError(Code.FAILED_PRECONDITION, f"kvstore: children can be nested at most {DEPTH_MAX} deep")
CHILD_EXISTS: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: another task has the id or unique key of the child")


async def apply_append(
    tasks: Lifecycle, group: WriteGroup, wanted: TaskCompleteRequest, answer: bool
) -> bytes | KvError:
    held, head = find_run(tasks, wanted)
    if not wanted.checkpoint.HasField("entry"):
        tasks.journals.drop(wanted.id, head, wanted.checkpoint.drop)
        return TaskCompleteResponse(completed=True).SerializeToString()
    if not is_new(tasks, head, wanted.checkpoint):
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()
    check_following(tasks, group, wanted)
    if wanted.checkpoint.entry.kind == JournalEntry.CHILD:
        _adopt(tasks, wanted, head)
    succeeded, done, ops = await run_txn(tasks, group, wanted, answer, "", ())
    response = append(tasks, held, head, wanted, group.entry_time) if succeeded else TaskCompleteResponse()
    signals.send(tasks, group, ops)
    return with_txn(response, done)


def find_run(tasks: Lifecycle, wanted: TaskCompleteRequest) -> tuple[Delivery, JournalHead]:
    held = held_attempt(tasks, wanted.id, wanted.token)
    if held is None or held.task.is_cancelled:
        raise STALE_ATTEMPT.fresh()
    if (head := tasks.journals.head(wanted.id)) is None:
        raise NOT_A_RUN.fresh()
    return held, head


def is_new(tasks: Lifecycle, head: JournalHead, wanted: Checkpoint) -> bool:
    """Whether the entry is no repeat. Raises KvError if the journal has no room for it."""
    entry = wanted.entry
    if tasks.journals.last_with_key(head, entry.key) != wanted.after:
        return False
    room = _CLOSING_ROOM if entry.kind in _CLOSING else 1
    if head.records >= room * RECORDS_MAX or head.record_bytes + entry.ByteSize() > room * RECORD_BYTES_MAX:
        raise JOURNAL_FULL.fresh()
    return True


def append(
    tasks: Lifecycle, held: Delivery, head: JournalHead, wanted: TaskCompleteRequest, now: int
) -> TaskCompleteResponse:
    entry = (checkpoint := wanted.checkpoint).entry
    if entry.kind == JournalEntry.CONTINUED:
        head.is_cancelled = False
    if tasks.has_run_status:
        head.received_signals = checkpoint.received_signals
        if checkpoint.is_status:
            head.status = head.last + 1
        if entry.compensated_from:
            head.has_compensated = True
    tasks.journals.append(wanted.id, head, entry, now)
    response = TaskCompleteResponse(completed=True, number=entry.number, time_ms=entry.time_ms)
    if wanted.tasks:
        if entry.kind == JournalEntry.CHILD and wanted.tasks[0].id.startswith(QUALIFIED_ID):
            response.child_id = wanted.tasks[0].id
        response.duplicates.extend(create_following(tasks, wanted, now))
    if held.losses or held.excused != held.attempt - 1 or held.task.late:
        # The run has made progress, so its earlier failures and its start timeout no longer count.
        held.losses, held.excused, held.task.late = 0, held.attempt - 1, 0
        tasks.ledger.write(held)
    return response


def _adopt(tasks: Lifecycle, wanted: TaskCompleteRequest, head: JournalHead) -> None:
    """Make the request's tasks children of the run. Raises KvError if the run would never hear from one of them."""
    depth = read_options(tasks.rows, wanted.id).parent.depth + 1
    if depth > DEPTH_MAX:
        raise TOO_DEEP.fresh()
    for task in wanted.tasks:
        is_qualified = task.id.startswith(QUALIFIED_ID)
        may_qualify = tasks.has_index and wanted.checkpoint.reads_child_id
        if tasks.is_known(task.id) or (is_qualified and not may_qualify) or tasks.unique_key_owner(task):
            raise CHILD_EXISTS.fresh()
        if is_qualified:
            wanted.checkpoint.entry.data = task.id.encode()
        task.parent.CopyFrom(TaskParent(id=wanted.id, serial=head.serial, key=wanted.checkpoint.entry.key, depth=depth))
