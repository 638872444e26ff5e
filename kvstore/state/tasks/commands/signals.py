"""Signals: the operations of a transaction that append to the journal of a workflow run, and wake the run."""

from collections.abc import Sequence

from kvstore.auth.table import Identity
from kvstore.common.transactions import TASKS_MAX, AnyOp, signals_in
from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.keys_pb2 import SignalRequest
from kvstore.pb.tasks_pb2 import FAILED, JournalEntry, JournalHead, Task
from kvstore.state.tasks.admission import level7_quotas
from kvstore.state.tasks.admission.ids import id_to_change
from kvstore.state.tasks.admission.permissions import refuse_change
from kvstore.state.tasks.admission.quotas import check_new
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import ENDS, UNSUCCESSFUL, no_journal, queue_of, read_end
from kvstore.state.tasks.tables.journals import NOT_A_RUN, SIGNAL_BYTES_MAX, SIGNALS_MAX


def check(tasks: Lifecycle, group: WriteGroup, wanted: Sequence[Task], succeeded: bool, ops: list[AnyOp]) -> None:
    """Raise KvError unless all signals can be sent. `wanted` are the tasks that the request submits if it succeeds."""
    by_run: dict[str, list[SignalRequest]] = {}
    submitted = {task.id for task in wanted}
    for signal in signals_in(ops):
        if tasks.has_index and not signal.is_exact and signal.id not in submitted:
            signal.id = id_to_change(tasks.rows, group.auth.table, group.user, signal.id, signal.HasField("is_exact"))
        by_run.setdefault(signal.id, []).append(signal)
    if sum(map(len, by_run.values())) > TASKS_MAX:  # waking a run costs about as much as creating a task
        raise KvError(Code.INVALID_ARGUMENT, f"kvstore: a transaction can send at most {TASKS_MAX} signals")
    created = {task.id: task for task in tasks.new_among(wanted)} if by_run and succeeded else {}
    for id_, signals in by_run.items():
        if id_ in created and not created[id_].is_workflow:
            raise NOT_A_RUN.fresh()
        head = JournalHead() if id_ in created else _open_journal(tasks, group, id_)
        size = sum([signal.ByteSize() for signal in signals])
        if head.signals + len(signals) > SIGNALS_MAX or head.signal_bytes + size > SIGNAL_BYTES_MAX:
            raise KvError(
                Code.FAILED_PRECONDITION,
                f"kvstore: the run {id_} may have {SIGNALS_MAX} signals with {SIGNAL_BYTES_MAX >> 20} MiB; "
                "it has room again once it has received some and has continued as new",
            )


def _open_journal(tasks: Lifecycle, group: WriteGroup, id_: str) -> JournalHead:
    """Return the head of a journal to which the request's user may add a signal. Raises KvError."""
    queue = queue_of(tasks.rows, id_)
    table = group.auth.table
    if queue is None:
        raise KvError(Code.NOT_FOUND, f"kvstore: there is no such task: {id_[:256]}")
    # The applier has already checked that the user's identity is current.
    refused = refuse_change(table, Identity(group.user, table.revision), queue) if table.enabled else None
    head = tasks.journals.head(id_)
    if refused is not None or head is None:
        raise (refused or no_journal(tasks.rows, id_)).fresh()
    if tasks.rows.get(ENDS + id_.encode()) is not None:
        # Only the end of an unsuccessful task is read, because a result may be large.
        end = None if tasks.rows.get(UNSUCCESSFUL + id_.encode()) is None else read_end(tasks.rows, id_)
        if end is None or end.state != FAILED:
            raise KvError(Code.FAILED_PRECONDITION, f"kvstore: the run {id_} has finished, and takes no more signals")
    # A backlog of suspended runs may need signals to drain, so its quota refuses only the signals to other runs.
    if group.quotas is not None and not ((delivery := tasks.ledger.find(id_)) and delivery.task.is_suspended):
        check_new(tasks, group, [Task(queue=queue)])
    level7_quotas.hold_back(tasks, group, [queue], level7_quotas.RESERVE_SHARE)
    return head


def send(tasks: Lifecycle, group: WriteGroup, ops: list[AnyOp]) -> bool:
    """Send the signals that `check` has accepted. Returns whether there were any."""
    signals = signals_in(ops)
    for signal in signals:
        head = tasks.journals.head(signal.id)
        if head is not None:  # None only for a new task of a group that was skipped as a whole
            entry = JournalEntry(kind=JournalEntry.SIGNAL, name=signal.name, data=signal.data, user=group.user)
            tasks.notify(signal.id, head, entry, group.entry_time)
    return bool(signals)
