"""Submitting tasks, together with a transaction. A request that is sent again creates nothing twice.

    r DIGEST      a receipt: a request with these task ids has run its transaction

A submitted task is not created if its id is taken, or if an unfinished task of its queue owns its unique key. If all
ids of a request are taken, the request counts as a repeat, and its transaction does not run again. With
`skip_duplicates`, the transaction runs even then.

`submitted` stands for all tasks of a request, and `new` for those whose ids are free. A *task group* has a final task,
which runs after the others. The final task has their number in `waits_for`, and they name it in `then`.

Old log entries must be replayed by the rules of their time, so several rules depend on the feature level.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from kvstore.common.transactions import txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_TRANSACTIONS
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    Task,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.state.draining import advanced_subscription
from kvstore.state.tasks.admission import level7_quotas
from kvstore.state.tasks.admission.ids import qualify_taken_ids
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
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, responds: bool, user: str
) -> bytes | KvError:
    """Create the request's tasks together with its txn. Returns the encoded response. Raises KvError."""
    if lifecycle.level >= LEVEL_DELIVERY and request.HasField("part"):
        part_response = submit_part(lifecycle, write_group, request, user)
        if part_response is not None:
            return part_response
        # No earlier part is stored. That is valid only if the group was started at a lower feature level, which created
        # each part's tasks immediately. In that case the group's final task must already exist.
        final_task_id = request.tasks[0].then
        if not lifecycle.has_task(final_task_id):
            raise PART_LOST.fresh()

    if lifecycle.isolates_queues(write_group):
        qualify_taken_ids(lifecycle.rows, request)
    check_replaced(lifecycle, request.tasks)
    new = _new_tasks(lifecycle, request)
    response = TaskSubmitResponse(duplicates=duplicate_positions(lifecycle, request.tasks, new))
    skips_duplicates = lifecycle.level >= LEVEL_TRANSACTIONS and request.skip_duplicates
    if not skips_duplicates:
        if request.tasks and not new:
            response.MergeFrom(TaskSubmitResponse(ids=_deduplicated_ids(lifecycle, request.tasks), repeated=True))
            return response.SerializeToString()
        if txn_of(request) is not None and any(map(lifecycle.unique_key_owner, new)):
            # A task's unique key is taken, so that task will not be created. Skip the txn too: without the new task, a
            # retry of this request could not be detected and would run the txn again.
            return with_txn(response, txn_field(request, body=b""))

    tasks_to_admit = _tasks_to_admit(lifecycle, write_group, request, new)
    lifecycle.groups.check(new)
    if len(new) < len(request.tasks):
        _check_new_groups(lifecycle, request.tasks, new)

    succeeded, txn_response, ops = await run_txn(
        lifecycle, write_group, request, responds, completed_queue=None, tasks_to_admit=tasks_to_admit
    )
    if succeeded:
        response.ids.extend(_create(lifecycle, request.tasks, new, write_group.entry_time))
    signals.send(lifecycle, write_group, ops)
    if succeeded and lifecycle.level >= LEVEL_DELIVERY:
        _store_receipt(lifecycle, request, write_group.entry_time)
    return with_txn(response, txn_response)


def _tasks_to_admit(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, new: Sequence[Task]
) -> list[Task]:
    """Return the tasks for which the quotas of their queues must have room.

    A subscriber that submits tasks as it drains its backlog is exempt. At feature level 7, such a subscriber may still
    be throttled, in which case this function raises KvError.
    """
    if write_group.quotas is None:
        return []
    if _moves_offset(write_group, request):
        level7_quotas.throttle(lifecycle, write_group, queues_of(new))
        return []
    return [task for task in new if not lifecycle.unique_key_owner(task)]


def _check_new_groups(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> None:
    """Raise KvError if a new group would wait for a task that is not created, because its id is taken."""
    new_groups = {task.id for task in new if task.waits_for}
    for task in submitted:
        if task.then in new_groups and lifecycle.has_task(task.id):
            raise GROUP_TAKEN.fresh()


def _moves_offset(write_group: WriteGroup, request: TaskSubmitRequest) -> bool:
    """Whether the submission's txn advances an ordered subscriber's offset. A full queue must not prevent that."""
    txn = txn_of(request)
    if txn is None:
        return False
    return advanced_subscription(write_group, [*txn.success[:1]]) is not None


def duplicate_positions(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task]) -> list[int]:
    """Return the positions in `submitted` of the tasks that will not be created. `new` holds the tasks with new ids."""
    if lifecycle.level < LEVEL_TRANSACTIONS:
        return []
    created = {task.id for task in new if not lifecycle.unique_key_owner(task)}
    return [position for position, task in enumerate(submitted) if task.id not in created]


def _new_tasks(lifecycle: Lifecycle, request: TaskSubmitRequest) -> Sequence[Task]:
    """Return the tasks that the request adds. There are none if it is a retry of a request that was applied."""
    if lifecycle.level < LEVEL_DELIVERY:
        # At these feature levels, the whole request counts as a retry if its first task exists.
        if request.tasks and lifecycle.has_task(request.tasks[0].id):
            return []
        return request.tasks

    new = unknown_tasks(lifecycle.is_duplicate, _without_known_groups(lifecycle, request.tasks))
    receipt = _receipt_name(lifecycle, request)
    has_receipt = receipt is not None and lifecycle.rows.get(_RECEIPTS + receipt.encode()) is not None
    # If all of the request's tasks have been deleted, it counts as a new submission that reuses their ids.
    if has_receipt and any(map(lifecycle.is_duplicate, request.tasks)):
        return []
    return new


def _without_known_groups(lifecycle: Lifecycle, submitted: Sequence[Task]) -> Sequence[Task]:
    """Drop the tasks of groups that already exist, so that they are not counted towards those groups' completion."""
    if lifecycle.level < LEVEL_DELIVERY:
        return submitted
    known_groups = {task.id for task in submitted if task.waits_for and lifecycle.has_task(task.id)}
    if not known_groups:
        return submitted
    return [task for task in submitted if task.then not in known_groups]


def _create(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task], now: int) -> list[str]:
    """Create the new tasks, and return an id for each task of `submitted`.

    A task that is skipped for its unique key gets the id of the task that stands in for it. For example, if the tasks
    `a` and `b` of one request share a unique key, only `a` is created, and the result is ["a", "a"].
    """
    # Older feature levels also pass the duplicates to `create_all`. In the example above, they therefore create `b` if
    # `a` exists already but no longer owns the unique key.
    candidates = new if lifecycle.level >= LEVEL_TRANSACTIONS else _without_known_groups(lifecycle, submitted)
    resulting_ids = lifecycle.create_all(candidates, now)
    if len(candidates) == len(submitted):
        return resulting_ids

    result_by_candidate = {task.id: id_ for task, id_ in zip(candidates, resulting_ids, strict=True)}
    if lifecycle.level >= LEVEL_TRANSACTIONS:
        submitted_ids = _deduplicated_ids(lifecycle, submitted)
    else:
        submitted_ids = [task.id for task in submitted]
    return [result_by_candidate.get(id_, id_) for id_ in submitted_ids]


def _deduplicated_ids(lifecycle: Lifecycle, submitted: Sequence[Task]) -> list[str]:
    """Return each task's own id if that exists, or else the id of the request's first task with its unique key."""
    first_ids = first_by_unique_key(submitted) if lifecycle.level >= LEVEL_DELIVERY else {}
    ids = []
    for task in submitted:
        if lifecycle.has_task(task.id):
            ids.append(task.id)
        else:
            ids.append(first_ids.get((task.queue, task.unique_key), task.id))
    return ids


def _receipt_name(lifecycle: Lifecycle, request: TaskSubmitRequest) -> str | None:
    """Return the name under which to record that the request's txn has run, or None if no record is needed.

    A retry is normally recognised because all its task ids exist. A task with a short retention may already be deleted
    by then, and only this record keeps the txn from running twice.
    """
    if len(request.tasks) < 2 or txn_of(request) is None:
        return None
    if lifecycle.level >= LEVEL_TRANSACTIONS and request.skip_duplicates:
        return None
    has_short_retention = any(0 < task.keep_ms < RECEIPT_MS for task in request.tasks)
    if not has_short_retention:
        return None
    ids = "\0".join([task.id for task in request.tasks])
    return blake2b(ids.encode(), digest_size=16).hexdigest()


def _store_receipt(lifecycle: Lifecycle, request: TaskSubmitRequest, now: int) -> None:
    receipt = _receipt_name(lifecycle, request)
    if receipt is not None:
        lifecycle.rows.put(_RECEIPTS + receipt.encode(), b"")
        lifecycle.set_timer(now + RECEIPT_MS * MILLISECOND, RECEIPT, receipt)


def delete_receipt(lifecycle: Lifecycle, receipt: str, _now: int) -> None:
    lifecycle.rows.put(_RECEIPTS + receipt.encode(), None)


def check_replaced(lifecycle: Lifecycle, submitted: Sequence[Task]) -> None:
    """Raise KvError if the request would replace too many large cancelled tasks, whose deletion is costly."""
    if len(submitted) <= REPLACED_MAX:
        return
    count = 0
    for task in submitted:
        if lifecycle.replaces_cancelled(task):
            # A large definition is stored in pieces, so a full first piece shows that it is large.
            first_piece = lifecycle.rows.get(TASKS + task.id.encode()) or b""
            if len(first_piece) == PIECE_BYTES:
                count += 1
    if count > REPLACED_MAX:
        text = f"kvstore: the request replaces {count} large cancelled tasks; at most {REPLACED_MAX} are allowed"
        raise KvError(Code.INVALID_ARGUMENT, text)
