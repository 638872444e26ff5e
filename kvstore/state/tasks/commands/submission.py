"""The commands that add tasks to a queue or take them back: submit, cancel and retry.

r DIGEST                                   a receipt: a request with these task ids has run its transaction
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from kvstore.common.transactions import txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    CANCELLED,
    DONE,
    FAILED,
    RUNNING,
    Delivery,
    JournalEntry,
    JournalHead,
    Task,
    TaskCancelRequest,
    TaskEnd,
    TaskRetryRequest,
    TaskRetryResponse,
    TaskState,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.state.draining import advanced_queue
from kvstore.state.tasks.admission import level7_quotas
from kvstore.state.tasks.admission.ids import isolate
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.deletion import dismiss
from kvstore.state.tasks.commands.staging import PART_LOST, submit_part
from kvstore.state.tasks.commands.txns import run_txn, txn_field, with_txn
from kvstore.state.tasks.lifecycle import Lifecycle, first_by_unique_key, new_delivery, unique_row, unknown_tasks
from kvstore.state.tasks.options import queues_of
from kvstore.state.tasks.reads import NO_TASK, TASKS, no_journal, read_end, read_options, read_task
from kvstore.state.tasks.rows import PIECE_BYTES
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.state.tasks.timer_rows import MILLISECOND, RECEIPT

NOT_RETRYABLE: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be retried"
)
IS_CLEARING: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: the subscription is still removing its old messages; try again in a moment"
)
REPLACED_MAX: Final = 16  # maximum number of large cancelled tasks that one request may replace
# How long the cluster remembers that a submission's txn has run. This is longer than clients keep retrying.
RECEIPT_MS: Final = 600_000

_RECEIPTS: Final = b"r"


async def submit(
    tasks: Lifecycle, group: WriteGroup, wanted: TaskSubmitRequest, answer: bool, user: str
) -> bytes | KvError:
    now = group.entry_time
    if tasks.has_delivery and wanted.HasField("part"):
        staged = submit_part(tasks, group, wanted, user)
        if staged is not None:
            return staged
        # No earlier part is stored. That is valid only if the group was started at a lower feature level, which created
        # each part's tasks immediately. In that case the group's final task must already exist.
        if not tasks.is_known(wanted.tasks[0].then):
            raise PART_LOST.fresh()
    if tasks.isolates(group):
        isolate(tasks.rows, wanted)
    check_replaced(tasks, wanted.tasks)
    new = _new_tasks(tasks, wanted)
    response = TaskSubmitResponse(duplicates=duplicates(tasks, wanted.tasks, new))
    if not (tasks.has_transactions and wanted.skip_duplicates):
        if wanted.tasks and not new:
            response.MergeFrom(TaskSubmitResponse(ids=_repeated_ids(tasks, wanted.tasks), repeated=True))
            return response.SerializeToString()
        if txn_of(wanted) is not None and any(map(tasks.unique_key_owner, new)):
            # A task's unique key is taken, so that task will not be created. Skip the txn too: without the new task, a
            # retry of this request could not be detected and would run the txn again.
            return with_txn(response, txn_field(wanted, b""))
    is_limited = group.quotas is not None and not _moves_offset(group, wanted)
    limited = [task for task in new if not tasks.unique_key_owner(task)] if is_limited else []
    if group.quotas is not None and not is_limited:
        level7_quotas.hold_back(tasks, group, queues_of(new))
    tasks.groups.check(new)
    if len(new) < len(wanted.tasks):
        finals = {task.id for task in new if task.waits_for}
        if any(task.then in finals and tasks.is_known(task.id) for task in wanted.tasks):
            raise GROUP_TAKEN.fresh()
    succeeded, done, ops = await run_txn(tasks, group, wanted, answer, "", limited)
    response.ids.extend(_create(tasks, wanted.tasks, new, now) if succeeded else [])
    signals.send(tasks, group, ops)
    if succeeded and tasks.has_delivery and (receipt := _receipt(tasks, wanted)):
        tasks.rows.put(_RECEIPTS + receipt.encode(), b"")
        tasks.set_timer(now + RECEIPT_MS * MILLISECOND, RECEIPT, receipt)
    return with_txn(response, done)


def _moves_offset(group: WriteGroup, wanted: TaskSubmitRequest) -> bool:
    """Whether the submission's txn advances an ordered subscriber's offset. A full queue must not prevent that."""
    txn = txn_of(wanted)
    return txn is not None and bool(advanced_queue(group, [*txn.success[:1]]))


def duplicates(tasks: Lifecycle, wanted: Sequence[Task], new: Sequence[Task]) -> list[int]:
    """Return the positions in `wanted` of the tasks that will not be created. `new` holds the tasks with new ids."""
    if not tasks.has_transactions:
        return []
    created = {task.id for task in new if not tasks.unique_key_owner(task)}
    return [at for at, task in enumerate(wanted) if task.id not in created]


def _new_tasks(tasks: Lifecycle, wanted: TaskSubmitRequest) -> Sequence[Task]:
    """Return the tasks that the request adds. There are none if it is a retry of a request that was applied."""
    if not tasks.has_delivery:
        return [] if wanted.tasks and tasks.is_known(wanted.tasks[0].id) else wanted.tasks
    new = unknown_tasks(tasks.is_duplicate, _without_known_groups(tasks, wanted.tasks))
    receipt = _receipt(tasks, wanted)
    has_receipt = receipt and tasks.rows.get(_RECEIPTS + receipt.encode()) is not None
    return [] if has_receipt and any(map(tasks.is_duplicate, wanted.tasks)) else new


def _without_known_groups(tasks: Lifecycle, wanted: Sequence[Task]) -> Sequence[Task]:
    """Drop the tasks of groups that already exist, so that they are not counted towards those groups' completion."""
    known = {task.id for task in wanted if task.waits_for and tasks.is_known(task.id)}
    return [task for task in wanted if task.then not in known] if known and tasks.has_delivery else wanted


def _create(tasks: Lifecycle, wanted: Sequence[Task], new: Sequence[Task], now: int) -> list[str]:
    """Create the new tasks, and return an id for each task of `wanted`.

    Below LEVEL_TRANSACTIONS, `create_all` also gets the tasks that are not in `new`. If two tasks share a unique key,
    the second one is then created unless the first one owns the key.
    """
    kept = new if tasks.has_transactions else _without_known_groups(tasks, wanted)
    ids = tasks.create_all(kept, now)
    if len(kept) == len(wanted):
        return ids
    created = {task.id: id_ for task, id_ in zip(kept, ids, strict=True)}
    own = _repeated_ids(tasks, wanted) if tasks.has_transactions else [task.id for task in wanted]
    return [created.get(id_, id_) for id_ in own]


def _repeated_ids(tasks: Lifecycle, wanted: Sequence[Task]) -> list[str]:
    firsts = first_by_unique_key(wanted) if tasks.has_delivery else {}
    return [one.id if tasks.is_known(one.id) else firsts.get((one.queue, one.unique_key), one.id) for one in wanted]


def _receipt(tasks: Lifecycle, wanted: TaskSubmitRequest) -> str:
    """Return the name under which to record that the request's txn has run, or "" if no record is needed.

    A retry is normally recognised because all its task ids exist. A task with a short retention may already be deleted
    by then, and only this record keeps the txn from running twice.
    """
    has_txn = txn_of(wanted) is not None and not (tasks.has_transactions and wanted.skip_duplicates)
    if len(wanted.tasks) > 1 and has_txn and any(0 < one.keep_ms < RECEIPT_MS for one in wanted.tasks):
        return blake2b("\0".join([task.id for task in wanted.tasks]).encode(), digest_size=16).hexdigest()
    return ""


def delete_receipt(tasks: Lifecycle, receipt: str, _now: int) -> None:
    tasks.rows.put(_RECEIPTS + receipt.encode(), None)


def check_replaced(tasks: Lifecycle, wanted: Sequence[Task]) -> None:
    """Raise KvError if the request would replace too many large cancelled tasks, whose deletion is costly."""
    if len(wanted) > REPLACED_MAX:
        rows = [tasks.rows.get(TASKS + task.id.encode()) or b"" for task in wanted if tasks.replaces(task)]
        if (count := sum([len(row) == PIECE_BYTES for row in rows])) > REPLACED_MAX:
            text = f"kvstore: the request replaces {count} large cancelled tasks; at most {REPLACED_MAX} are allowed"
            raise KvError(Code.INVALID_ARGUMENT, text)


def cancel(tasks: Lifecycle, wanted: TaskCancelRequest, now: int, user: str = "") -> "TaskState.ValueType":
    id_ = wanted.id
    if wanted.dismiss and tasks.has_transactions:
        return dismiss(tasks, wanted, now)
    delivery = tasks.ledger.find(id_)
    if delivery is None:
        end = read_end(tasks.rows, id_)
        if end is not None:
            if end.state == FAILED and is_subscription(read_options(tasks.rows, id_).queue):
                tasks.remove(read_task(tasks.rows, id_), end, now)
                end.state = CANCELLED
            return end.state
        if tasks.groups.left(id_) is None:
            raise NO_TASK.fresh()
        return tasks.end(new_delivery(read_options(tasks.rows, id_)), CANCELLED, now)
    if not wanted.force and _ask_to_stop(tasks, delivery, now, user):
        return RUNNING
    return _cancel_unfinished(tasks, delivery, now)


def _ask_to_stop(tasks: Lifecycle, delivery: Delivery, now: int, user: str) -> bool:
    """If the task is a workflow run that may have steps to compensate, leave the cancellation to its function."""
    head = tasks.journals.head(delivery.item)
    if head is None or not (head.records or delivery.holder or delivery.attempt):
        return False
    if not head.is_cancelled:
        head.is_cancelled = True
        tasks.notify(delivery.item, head, JournalEntry(kind=JournalEntry.CANCEL, user=user), now)
    return True


def _cancel_unfinished(tasks: Lifecycle, delivery: Delivery, now: int) -> "TaskState.ValueType":
    if delivery.holder or delivery.is_behind:
        delivery.task.is_cancelled = True
        # Free the unique key, or a new task with that key would be merged into this cancelled one.
        if delivery.task.unique_key and tasks.has_transactions:
            tasks.rows.put(unique_row(delivery.queue, delivery.task.unique_key), None)
            delivery.task.unique_key = ""
        tasks.ledger.write(delivery)
        if delivery.is_behind:
            return CANCELLED
        tasks.cancelled.append((delivery.holder, delivery.number))
        return RUNNING
    tasks.ledger.withdraw(delivery)
    return tasks.end(delivery, CANCELLED, now)


def retry(tasks: Lifecycle, wanted: TaskRetryRequest, now: int, user: str) -> bytes:
    id_ = wanted.id
    rerun = [wanted.from_entry] if wanted.from_entry and tasks.has_run_status else []
    if not tasks.is_known(id_):
        raise NO_TASK.fresh()
    task = read_options(tasks.rows, id_)
    end = read_end(tasks.rows, id_)
    head = tasks.journals.head(id_) if task.is_workflow else None
    if rerun:
        _check_rerun(tasks, task, end, head, wanted.from_entry)
    if end is None:
        return b""  # the task has already been retried
    if end.state == DONE and not rerun:
        raise NOT_RETRYABLE.fresh()
    queue = tasks.ledger.queues.get(task.queue)
    if queue is not None and queue.row.clearing:  # the queue is being cleared, which would remove the retried message
        raise IS_CLEARING.fresh()
    tasks.delete_end(task, end)
    response = TaskRetryResponse(has_compensated=head is not None and head.has_compensated and end.state != DONE)
    if head is not None:
        head.is_cancelled = head.has_compensated = False
        tasks.notify(id_, head, JournalEntry(kind=JournalEntry.RESUME, user=user, numbers=rerun), now)
    if task.then and tasks.counts_failure(id_, task.then):
        tasks.groups.one_retried(task.then)
    if task.unique_key:
        if tasks.unique_key_owner(task) is None:
            tasks.rows.put(unique_row(task.queue, task.unique_key), id_.encode())
        else:
            task.unique_key = ""  # another task owns the key now, and keeps it
    if tasks.groups.left(id_) is None:
        tasks.offer(task, now, now)
    else:
        tasks.block(task)
    return response.SerializeToString()


def _check_rerun(tasks: Lifecycle, task: Task, end: TaskEnd | None, head: JournalHead | None, number: int) -> None:
    if head is None:
        raise no_journal(tasks.rows, task.id).fresh()
    if end is None:
        problem = "has not finished; cancel it first"
    elif number > head.last:
        problem = f"has no entry {number}"
    elif end.state == DONE and (task.HasField("parent") or task.then or task.waits_for):
        problem = "has completed, and its parent or its group has already counted it"
    else:
        return
    raise KvError(Code.FAILED_PRECONDITION, f"kvstore: cannot rerun from a step, because the run {problem}")
