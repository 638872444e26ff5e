"""Signals: the operations of a transaction that append to the journal of a workflow run, and wake the run."""

from collections.abc import Sequence

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.common.transactions import TASKS_MAX, AnyOp, signals_in
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import SignalRequest
from kvstore.pb.tasks_pb2 import JournalEntry, JournalHead, Task
from kvstore.queues.state.tasks.admission.ids import id_to_change
from kvstore.queues.state.tasks.admission.permissions import refuse_writing_queue
from kvstore.queues.state.tasks.admission.quotas import admit_tasks
from kvstore.queues.state.tasks.lifecycle import Lifecycle, unknown_tasks
from kvstore.queues.state.tasks.reads import has_finished, is_dead_letter, no_journal, queue_of
from kvstore.queues.state.tasks.tables.journals import NOT_A_RUN, SIGNAL_BYTES_MAX, SIGNALS_MAX
from kvstore.queues.state.tasks.transitions.runs import append_and_wake
from kvstore.queues.state.tasks.transitions.successors import signalled_journal
from kvstore.queues.state.tasks.upgrade import level7_quotas
from kvstore.store.state.mvcc.group.write_group import WriteGroup


def prepare(
    lifecycle: Lifecycle, group: WriteGroup, submitted: Sequence[Task], succeeded: bool, ops: list[AnyOp]
) -> None:
    """Raise KvError unless all signals among `ops` can be sent. Also replaces their ids by the stored ids of the runs.

    `succeeded` says whether the txn's compares hold. Only then does the request create the `submitted` tasks, which may
    receive signals too.
    """
    signals = signals_in(ops)
    if not signals:
        return
    if lifecycle.level >= levels.TASK_INDEX:
        _resolve_ids(lifecycle, group, signals, submitted)
    if len(signals) > TASKS_MAX:  # waking a run costs about as much as creating a task
        raise KvError(Code.INVALID_ARGUMENT, f"kvstore: a transaction can send at most {TASKS_MAX} signals")

    by_run: dict[str, list[SignalRequest]] = {}
    for signal in signals:
        by_run.setdefault(signal.id, []).append(signal)
    created: dict[str, Task] = {}
    if succeeded:
        new = unknown_tasks(lifecycle.is_duplicate, submitted)
        created = {task.id: task for task in new if not lifecycle.unique_key_owner(task)}

    for id_, run_signals in by_run.items():
        if id_ not in created:
            journal = _journal_to_signal(lifecycle, group, id_)
        elif created[id_].is_workflow:
            journal = JournalHead()
        else:
            raise NOT_A_RUN.fresh()
        _check_room(id_, journal, run_signals)


def _resolve_ids(
    lifecycle: Lifecycle, group: WriteGroup, signals: list[SignalRequest], submitted: Sequence[Task]
) -> None:
    """Replace the id in each signal by the stored id of the run that the user means. Raises KvError."""
    submitted_ids = {task.id for task in submitted}
    for signal in signals:
        if signal.is_exact or signal.id in submitted_ids:
            continue
        # An explicit `is_exact=False` asks to refuse an id that matches runs in several queues.
        must_be_unique = signal.HasField("is_exact")
        signal.id = id_to_change(lifecycle.rows, group.auth.table, group.user, signal.id, must_be_unique)


def _check_room(id_: str, journal: JournalHead, signals: list[SignalRequest]) -> None:
    count = journal.signals + len(signals)
    size = journal.signal_bytes + sum([signal.ByteSize() for signal in signals])
    if count > SIGNALS_MAX or size > SIGNAL_BYTES_MAX:
        raise KvError(
            Code.FAILED_PRECONDITION,
            f"kvstore: the run {id_} may have {SIGNALS_MAX} signals with {SIGNAL_BYTES_MAX >> 20} MiB; "
            "it has room again once it has received some and has continued as new",
        )


def _journal_to_signal(lifecycle: Lifecycle, group: WriteGroup, id_: str) -> JournalHead:
    """Return the head of a journal to which the request's user may add a signal. Raises KvError."""
    queue = queue_of(lifecycle.rows, id_)
    if queue is None:
        raise KvError(Code.NOT_FOUND, f"kvstore: there is no such task: {id_[:256]}")

    table = group.auth.table
    if table.enabled:
        # The applier has already checked that the user's identity is current.
        error = refuse_writing_queue(table, Identity(group.user, table.revision), queue)
        if error is not None:
            raise error.fresh()

    journal_id = signalled_journal(lifecycle, id_)
    journal = lifecycle.journals.head(journal_id)
    if journal is None:
        raise no_journal(lifecycle.rows, id_).fresh()
    if has_finished(lifecycle.rows, journal_id) and not is_dead_letter(lifecycle.rows, id_):
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: the run {id_} has finished, and takes no more signals")

    # A suspended run may need a signal to finish and so to shrink the backlog. Quotas therefore refuse only the signals
    # to runs that are not suspended.
    if group.quotas is not None and not _is_suspended(lifecycle, id_):
        admit_tasks(lifecycle, group, [Task(queue=queue)])  # a signal is admitted if a new task would be
    level7_quotas.throttle(lifecycle, group, [queue], level7_quotas.HARD_LIMIT_FACTOR)
    return journal


def _is_suspended(lifecycle: Lifecycle, id_: str) -> bool:
    delivery = lifecycle.ledger.find(id_)
    return delivery is not None and delivery.task.is_suspended


def send(lifecycle: Lifecycle, group: WriteGroup, ops: list[AnyOp]) -> bool:
    """Send the signals that `prepare` has accepted. Returns whether there were any."""
    signals = signals_in(ops)
    for signal in signals:
        journal_id = signalled_journal(lifecycle, signal.id)
        journal = lifecycle.journals.head(journal_id)
        if journal is not None:  # None only for a new task of a group that was skipped as a whole
            entry = JournalEntry(kind=JournalEntry.SIGNAL, name=signal.name, data=signal.data, user=group.user)
            append_and_wake(lifecycle, journal_id, journal, entry, group.entry_time)
    return bool(signals)
