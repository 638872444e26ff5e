"""Submitting tasks, together with a transaction. A request that is sent again creates nothing twice.

r DIGEST                                   a receipt: a request with these task ids has run its transaction

`submitted` stands for all tasks of a request, and `new` for those whose ids are free. In a group, the final task has
`waits_for`, and the others name it in `then`. The flags `tasks.has_*` say which feature levels apply, since old entries
must be replayed by their old rules.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from kvstore.common.transactions import txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    Task,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.state.draining import advanced_queue
from kvstore.state.tasks.admission import level7_quotas
from kvstore.state.tasks.admission.ids import isolate
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.staging import PART_LOST, submit_part
from kvstore.state.tasks.commands.txns import run_txn, txn_field, with_txn
from kvstore.state.tasks.lifecycle import Lifecycle, first_by_unique_key, unknown_tasks
from kvstore.state.tasks.options import queues_of
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.rows import PIECE_BYTES
from kvstore.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.state.tasks.timer_rows import MILLISECOND, RECEIPT

REPLACED_MAX: Final = 16  # maximum number of large cancelled tasks that one request may replace
# How long the cluster remembers that a submission's txn has run. This is longer than clients keep retrying.
RECEIPT_MS: Final = 600_000

_RECEIPTS: Final = b"r"


async def submit(
    tasks: Lifecycle, group: WriteGroup, request: TaskSubmitRequest, responds: bool, user: str
) -> bytes | KvError:
    """Create the request's tasks together with its txn. Returns the encoded response. Raises KvError."""
    if tasks.has_delivery and request.HasField("part"):
        part_response = submit_part(tasks, group, request, user)
        if part_response is not None:
            return part_response
        # No earlier part is stored. That is valid only if the group was started at a lower feature level, which created
        # each part's tasks immediately. In that case the group's final task must already exist.
        if not tasks.is_known(request.tasks[0].then):
            raise PART_LOST.fresh()

    if tasks.isolates(group):
        isolate(tasks.rows, request)
    check_replaced(tasks, request.tasks)
    new = _new_tasks(tasks, request)
    response = TaskSubmitResponse(duplicates=duplicates(tasks, request.tasks, new))
    skips_duplicates = tasks.has_transactions and request.skip_duplicates
    if not skips_duplicates:
        if request.tasks and not new:
            response.MergeFrom(TaskSubmitResponse(ids=_repeated_ids(tasks, request.tasks), repeated=True))
            return response.SerializeToString()
        if txn_of(request) is not None and any(map(tasks.unique_key_owner, new)):
            # A task's unique key is taken, so that task will not be created. Skip the txn too: without the new task, a
            # retry of this request could not be detected and would run the txn again.
            return with_txn(response, txn_field(request, body=b""))

    limited = _limited_by_quotas(tasks, group, request, new)
    tasks.groups.check(new)
    if len(new) < len(request.tasks):
        _check_new_groups(tasks, request.tasks, new)

    succeeded, txn_response, ops = await run_txn(tasks, group, request, responds, queue="", new=limited)
    if succeeded:
        response.ids.extend(_create(tasks, request.tasks, new, group.entry_time))
    signals.send(tasks, group, ops)
    if succeeded and tasks.has_delivery:
        _store_receipt(tasks, request, group.entry_time)
    return with_txn(response, txn_response)


def _limited_by_quotas(
    tasks: Lifecycle, group: WriteGroup, request: TaskSubmitRequest, new: Sequence[Task]
) -> list[Task]:
    """Return the tasks for which the quotas of their queues must have room. Raises KvError."""
    if group.quotas is None:
        return []
    if _moves_offset(group, request):
        level7_quotas.hold_back(tasks, group, queues_of(new))
        return []
    return [task for task in new if not tasks.unique_key_owner(task)]


def _check_new_groups(tasks: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> None:
    """Raise KvError if a new group would wait for a task that is not created, because its id is taken."""
    new_groups = {task.id for task in new if task.waits_for}
    for task in submitted:
        if task.then in new_groups and tasks.is_known(task.id):
            raise GROUP_TAKEN.fresh()


def _moves_offset(group: WriteGroup, request: TaskSubmitRequest) -> bool:
    """Whether the submission's txn advances an ordered subscriber's offset. A full queue must not prevent that."""
    txn = txn_of(request)
    if txn is None:
        return False
    return bool(advanced_queue(group, [*txn.success[:1]]))


def duplicates(tasks: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> list[int]:
    """Return the positions in `submitted` of the tasks that will not be created. `new` holds the tasks with new ids."""
    if not tasks.has_transactions:
        return []
    created = {task.id for task in new if not tasks.unique_key_owner(task)}
    return [position for position, task in enumerate(submitted) if task.id not in created]


def _new_tasks(tasks: Lifecycle, request: TaskSubmitRequest) -> Sequence[Task]:
    """Return the tasks that the request adds. There are none if it is a retry of a request that was applied."""
    if not tasks.has_delivery:
        if request.tasks and tasks.is_known(request.tasks[0].id):
            return []
        return request.tasks

    new = unknown_tasks(tasks.is_duplicate, _without_known_groups(tasks, request.tasks))
    receipt = _receipt_name(tasks, request)
    has_receipt = receipt != "" and tasks.rows.get(_RECEIPTS + receipt.encode()) is not None
    if has_receipt and any(map(tasks.is_duplicate, request.tasks)):
        return []
    return new


def _without_known_groups(tasks: Lifecycle, submitted: Sequence[Task]) -> Sequence[Task]:
    """Drop the tasks of groups that already exist, so that they are not counted towards those groups' completion."""
    if not tasks.has_delivery:
        return submitted
    known_groups = {task.id for task in submitted if task.waits_for and tasks.is_known(task.id)}
    if not known_groups:
        return submitted
    return [task for task in submitted if task.then not in known_groups]


def _create(tasks: Lifecycle, submitted: Sequence[Task], new: Sequence[Task], now: int) -> list[str]:
    """Create the new tasks, and return an id for each task of `submitted`.

    Below LEVEL_TRANSACTIONS, `create_all` also gets the tasks that are not in `new`. If two tasks share a unique key,
    the second one is then created unless the first one owns the key.
    """
    kept = new if tasks.has_transactions else _without_known_groups(tasks, submitted)
    ids = tasks.create_all(kept, now)
    if len(kept) == len(submitted):
        return ids

    created = {task.id: id_ for task, id_ in zip(kept, ids, strict=True)}
    submitted_ids = _repeated_ids(tasks, submitted) if tasks.has_transactions else [task.id for task in submitted]
    return [created.get(id_, id_) for id_ in submitted_ids]


def _repeated_ids(tasks: Lifecycle, submitted: Sequence[Task]) -> list[str]:
    """Return each task's own id if that exists, or else the id of the request's first task with its unique key."""
    first_ids = first_by_unique_key(submitted) if tasks.has_delivery else {}
    ids = []
    for task in submitted:
        if tasks.is_known(task.id):
            ids.append(task.id)
        else:
            ids.append(first_ids.get((task.queue, task.unique_key), task.id))
    return ids


def _receipt_name(tasks: Lifecycle, request: TaskSubmitRequest) -> str:
    """Return the name under which to record that the request's txn has run, or "" if no record is needed.

    A retry is normally recognised because all its task ids exist. A task with a short retention may already be deleted
    by then, and only this record keeps the txn from running twice.
    """
    if len(request.tasks) < 2 or txn_of(request) is None:
        return ""
    if tasks.has_transactions and request.skip_duplicates:
        return ""
    has_short_retention = any(0 < task.keep_ms < RECEIPT_MS for task in request.tasks)
    if not has_short_retention:
        return ""
    ids = "\0".join([task.id for task in request.tasks])
    return blake2b(ids.encode(), digest_size=16).hexdigest()


def _store_receipt(tasks: Lifecycle, request: TaskSubmitRequest, now: int) -> None:
    receipt = _receipt_name(tasks, request)
    if receipt:
        tasks.rows.put(_RECEIPTS + receipt.encode(), b"")
        tasks.set_timer(now + RECEIPT_MS * MILLISECOND, RECEIPT, receipt)


def delete_receipt(tasks: Lifecycle, receipt: str, _now: int) -> None:
    tasks.rows.put(_RECEIPTS + receipt.encode(), None)


def check_replaced(tasks: Lifecycle, submitted: Sequence[Task]) -> None:
    """Raise KvError if the request would replace too many large cancelled tasks, whose deletion is costly."""
    if len(submitted) <= REPLACED_MAX:
        return
    count = 0
    for task in submitted:
        if tasks.replaces(task):
            # A large definition is stored in pieces, so a full first piece shows that it is large.
            first_piece = tasks.rows.get(TASKS + task.id.encode()) or b""
            if len(first_piece) == PIECE_BYTES:
                count += 1
    if count > REPLACED_MAX:
        text = f"kvstore: the request replaces {count} large cancelled tasks; at most {REPLACED_MAX} are allowed"
        raise KvError(Code.INVALID_ARGUMENT, text)
