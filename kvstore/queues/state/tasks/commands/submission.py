"""Submitting tasks, together with a transaction. A request that is sent again creates nothing twice.

`submitted` stands for all tasks of a request, and `new` for those whose ids are free. If none is new, the request
counts as a repeat, and its transaction does not run again. With `skip_duplicates`, the transaction runs even then.

Old log entries must be replayed by the rules of their time, so some rules depend on the feature level.

A refusal that changes nothing is raised as a KvError. A KvError is *returned* if the state has changed nonetheless: a
staged group was discarded, or the txn has run but this member could not build its response.
"""

from collections.abc import Sequence

from kvstore.common import levels
from kvstore.common.transactions import txn_of
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Task, TaskSubmitRequest, TaskSubmitResponse
from kvstore.queues.state.tasks.admission.ids import qualify_taken_ids
from kvstore.queues.state.tasks.commands.duplicates import (
    check_new_groups,
    check_replaced,
    deduplicated_ids,
    duplicate_positions,
    new_tasks,
    without_existing_groups,
)
from kvstore.queues.state.tasks.commands.receipts import store_receipt
from kvstore.queues.state.tasks.commands.staging import PART_LOST, submit_part
from kvstore.queues.state.tasks.commands.txns import conclude_txn, run_txn, txn_field
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import queues_of
from kvstore.queues.state.tasks.upgrade import level7_quotas
from kvstore.queues.state.tasks.upgrade.submissions import create_each
from kvstore.store.state.draining import advanced_subscription
from kvstore.store.state.mvcc.group.write_group import WriteGroup


async def submit(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, needs_response: bool, user: str
) -> bytes | KvError:
    """Create the request's tasks together with its txn. Returns the encoded response. Raises KvError."""
    if lifecycle.level >= levels.DELIVERY and request.HasField("part"):
        part_response = _submit_group_part(lifecycle, write_group, request, user)
        if part_response is not None:
            return part_response

    if lifecycle.isolates_queues(write_group):  # a task of another queue must not make this one a duplicate
        qualify_taken_ids(lifecycle.rows, request)
    check_replaced(lifecycle, request.tasks)  # limits how many large cancelled tasks the new ones replace
    new = new_tasks(lifecycle, request)
    response = TaskSubmitResponse(duplicates=duplicate_positions(lifecycle, request.tasks, new))
    skips_duplicates = lifecycle.level >= levels.TRANSACTIONS and request.skip_duplicates
    if not skips_duplicates:
        if request.tasks and not new:
            response.ids.extend(deduplicated_ids(lifecycle, request.tasks))
            response.repeated = True
            return response.SerializeToString()
        if txn_of(request) is not None and any(map(lifecycle.unique_key_owner, new)):
            # A task's unique key is taken, so that task will not be created. Skip the txn too: without the new task, a
            # retry of this request could not be detected and would run the txn again.
            unsuccessful_txn = txn_field(request, body=b"")  # an empty TxnResponse has `succeeded` false
            return response.SerializeToString() + unsuccessful_txn  # appending an encoded field sets it

    tasks_to_admit = _tasks_to_admit(lifecycle, write_group, request, new)
    lifecycle.groups.check(new)
    if len(new) < len(request.tasks):
        check_new_groups(lifecycle, request.tasks, new)

    outcome = await run_txn(
        lifecycle, write_group, request, needs_response, completed_queue=None, tasks_to_admit=tasks_to_admit
    )
    succeeded = outcome is None or outcome.succeeded  # None: the request has no txn
    if succeeded:
        ids = _create(lifecycle, request.tasks, new, write_group.entry_time)
        response.ids.extend(ids)
    encoded_response = conclude_txn(lifecycle, write_group, request, outcome, response)  # also sends the txn's signals
    if succeeded and lifecycle.level >= levels.DELIVERY:
        store_receipt(lifecycle, request, write_group.entry_time)  # by which a retry is recognised
    return encoded_response


def _submit_group_part(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, user: str
) -> bytes | KvError | None:
    """Stage a part of a task group that is too large for one request. Returns None if the group is not staged.

    A group that was begun below levels.DELIVERY is not staged: each of its parts is an ordinary submission.
    """
    response = submit_part(lifecycle, write_group, request, user)
    if response is None:
        final_task_id = request.tasks[0].then
        if not lifecycle.has_task(final_task_id):  # the first part of such a group would have created it
            raise PART_LOST.fresh()
    return response


def _tasks_to_admit(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSubmitRequest, new: Sequence[Task]
) -> list[Task]:
    """Return the tasks for which the quotas of their queues must have room.

    A subscriber that submits tasks as it drains its backlog is exempt. Only at feature level 7 may it be throttled
    instead, in which case this function raises KvError.
    """
    if write_group.quotas is None:
        return []
    if request.is_under_way and lifecycle.level >= levels.UNDER_WAY:
        return []
    if _moves_offset(write_group, request):
        level7_quotas.throttle(lifecycle, write_group, queues_of(new))
        return []
    return [task for task in new if not lifecycle.unique_key_owner(task)]


def _moves_offset(write_group: WriteGroup, request: TaskSubmitRequest) -> bool:
    """Whether the submission's txn advances an ordered subscriber's offset. A full queue must not prevent that."""
    txn = txn_of(request)
    if txn is None:
        return False
    # A subscriber always puts its offset in the first operation.
    return advanced_subscription(write_group, [*txn.success[:1]]) is not None


def _create(lifecycle: Lifecycle, submitted: Sequence[Task], new: Sequence[Task], now: int) -> list[str]:
    """Create the new tasks, and return an id for each task of `submitted`.

    A task that is skipped for its unique key gets the id of the task that stands in for it. For example, if the tasks
    `a` and `b` of one request share a unique key, only `a` is created, and the result is ["a", "a"].
    """
    if lifecycle.level < levels.TRANSACTIONS:
        return create_each(lifecycle, submitted, without_existing_groups(lifecycle, submitted), now)
    created_ids = lifecycle.create_all(new, now)
    if len(new) == len(submitted):
        return created_ids
    # A skipped task leads to the request's first task with its unique key, and that perhaps to an older owner of the
    # key.
    stand_ins = {task.id: id_ for task, id_ in zip(new, created_ids, strict=True)}
    return [stand_ins.get(id_, id_) for id_ in deduplicated_ids(lifecycle, submitted)]
