"""Appends: a worker appends an entry to the journal of a workflow run, together with a transaction and tasks.

The fencing token keeps an earlier attempt from writing. `Checkpoint.after` keeps a request that is sent twice, or a
step that has run twice, from committing twice.

A CHILD entry starts a child task. If another queue has taken the child's id, the child gets a *qualified* id instead,
which is derived from its queue. The worker learns that id from the response, and on a replay from the entry.

A refusal is raised as a KvError, and changes nothing. A KvError that is *returned* means that the request was applied,
but that this member could not build the txn's response.
"""

from typing import Final

from kvstore import errors
from kvstore.common import levels
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import (
    Checkpoint,
    Delivery,
    JournalEntry,
    JournalHead,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskParent,
)
from kvstore.queues.state.tasks.commands.attempts import STALE_ATTEMPT, current_attempt
from kvstore.queues.state.tasks.commands.follow_ups import create_follow_ups, prepare_follow_ups
from kvstore.queues.state.tasks.commands.txns import conclude_txn, run_txn
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.tables.journals import NOT_A_RUN, RECORD_BYTES_MAX, RECORDS_MAX
from kvstore.queues.state.tasks.timer_rows import NO_TIMER
from kvstore.store.state.mvcc.group.write_group import WriteGroup

DEPTH_MAX: Final = 50  # the maximum nesting depth of child tasks
# A run whose journal is full can still continue as new, fail or be cancelled: those entries get twice the room.
_CLOSING_LIMIT_FACTOR: Final = 2
_CLOSING_KINDS: Final = (JournalEntry.CANCELLING, JournalEntry.CONTINUED, JournalEntry.FAILED)

JOURNAL_FULL: Final = KvError(
    Code.FAILED_PRECONDITION,
    f"{errors.JOURNAL_FULL}it may have {RECORDS_MAX} entries with {RECORD_BYTES_MAX >> 20} MiB; "
    "let a long loop call continue_as_new",
)
TOO_DEEP: Final = KvError(Code.FAILED_PRECONDITION, f"kvstore: children can be nested at most {DEPTH_MAX} deep")
CHILD_EXISTS: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: another task has the id or unique key of the child")


async def apply_append(
    lifecycle: Lifecycle, group: WriteGroup, request: TaskCompleteRequest, needs_response: bool
) -> bytes | KvError:
    """Append an entry to a run's journal, or drop entries from it. Returns the encoded response. Raises KvError."""
    attempt, journal = find_run(lifecycle, request)
    if not request.checkpoint.HasField("entry"):
        lifecycle.journals.drop(request.id, journal, request.checkpoint.drop)
        return TaskCompleteResponse(completed=True).SerializeToString()
    if not is_new(lifecycle, journal, request.checkpoint):
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()

    prepare_follow_ups(lifecycle, group, request)
    if request.checkpoint.entry.kind == JournalEntry.CHILD:
        _adopt_children(lifecycle, request, journal)
    # The run continues, so no task completes. As with all follow-up tasks, the txn does not check their quotas.
    outcome = await run_txn(lifecycle, group, request, needs_response, completed_queue=None, tasks_to_admit=())
    if outcome is None or outcome.succeeded:  # None: the request has no txn
        response = append(lifecycle, attempt, journal, request, group.entry_time)
    else:
        response = TaskCompleteResponse(completed=False)
    return conclude_txn(lifecycle, group, request, outcome, response)


def find_run(lifecycle: Lifecycle, request: TaskCompleteRequest) -> tuple[Delivery, JournalHead]:
    """Return the request's attempt and the head of its run's journal. Raises KvError."""
    attempt = current_attempt(lifecycle, request.id, request.token)
    if attempt is None or attempt.task.is_cancelled:
        raise STALE_ATTEMPT.fresh()
    if (journal := lifecycle.journals.head(request.id)) is None:
        raise NOT_A_RUN.fresh()
    return attempt, journal


def is_new(lifecycle: Lifecycle, journal: JournalHead, checkpoint: Checkpoint) -> bool:
    """Whether the checkpoint's entry is not in the journal yet. Raises KvError if the journal has no room for it."""
    entry = checkpoint.entry
    # `after` is the number of the last entry with this key that the worker knows. If the journal has a later entry with
    # this key, the step has already been recorded.
    if lifecycle.journals.last_with_key(journal, entry.key) != checkpoint.after:
        return False
    size = journal.record_bytes + entry.ByteSize()
    if journal.records >= RECORDS_MAX or size > RECORD_BYTES_MAX:
        _check_closing_room(journal, entry, size)
    return True


def _check_closing_room(journal: JournalHead, entry: JournalEntry, size: int) -> None:
    """Raise KvError unless a full journal may still take this entry, which would bring it to `size` bytes."""
    if entry.kind not in _CLOSING_KINDS:
        raise JOURNAL_FULL.fresh()
    if journal.records >= _CLOSING_LIMIT_FACTOR * RECORDS_MAX or size > _CLOSING_LIMIT_FACTOR * RECORD_BYTES_MAX:
        raise JOURNAL_FULL.fresh()


def append(
    lifecycle: Lifecycle, attempt: Delivery, journal: JournalHead, request: TaskCompleteRequest, now: int
) -> TaskCompleteResponse:
    """Store the request's entry, and create its tasks. The request has passed all checks."""
    checkpoint = request.checkpoint
    entry = checkpoint.entry
    if entry.kind == JournalEntry.CONTINUED:
        journal.is_cancelled = False  # the run starts afresh, so it can be asked to stop again
    if lifecycle.level >= levels.RUN_STATUS:
        journal.received_signals = checkpoint.received_signals
        if checkpoint.is_status:
            journal.status = journal.last + 1  # the number that this entry is about to get
        if entry.compensated_from:
            journal.has_compensated = True
    lifecycle.journals.append(request.id, journal, entry, now)

    response = TaskCompleteResponse(completed=True, number=entry.number, time_ms=entry.time_ms)
    if request.tasks:
        if entry.kind == JournalEntry.CHILD and request.tasks[0].id.startswith(QUALIFIED_ID):
            response.child_id = request.tasks[0].id
        response.duplicates.extend(create_follow_ups(lifecycle, request, now))

    earlier_attempts = attempt.attempt - 1
    has_used_retries = attempt.excused != earlier_attempts  # an excused attempt does not count against the retries
    has_lost_workers = attempt.losses > 0
    has_start_timer = attempt.task.start_timer != NO_TIMER
    if has_used_retries or has_lost_workers or has_start_timer:
        _reset_failures(lifecycle, attempt)
    return response


def _reset_failures(lifecycle: Lifecycle, attempt: Delivery) -> None:
    """Excuse all earlier attempts of a run that has made progress, and cancel its start timeout."""
    attempt.losses = 0
    attempt.excused = attempt.attempt - 1
    attempt.task.start_timer = NO_TIMER
    lifecycle.ledger.write(attempt)


def _adopt_children(lifecycle: Lifecycle, request: TaskCompleteRequest, journal: JournalHead) -> None:
    """Make the request's tasks children of the run. Raises KvError if the run could not receive a child's outcome."""
    depth = read_options(lifecycle.rows, request.id).parent.depth + 1
    if depth > DEPTH_MAX:
        raise TOO_DEEP.fresh()

    entry = request.checkpoint.entry
    worker_accepts_qualified_id = lifecycle.level >= levels.TASK_INDEX and request.checkpoint.reads_child_id
    for task in request.tasks:
        if lifecycle.has_task(task.id) or lifecycle.unique_key_owner(task):
            raise CHILD_EXISTS.fresh()
        if task.id.startswith(QUALIFIED_ID):
            if not worker_accepts_qualified_id:
                raise CHILD_EXISTS.fresh()
            entry.data = task.id.encode()  # for replays
        task.parent.CopyFrom(TaskParent(id=request.id, serial=journal.serial, key=entry.key, depth=depth))
