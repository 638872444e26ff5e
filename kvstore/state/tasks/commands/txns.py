"""The transactions that involve tasks: those of submissions and completions, and those that send signals."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.common.transactions import AnyOp, AnyTxn, txn_of
from kvstore.errors import KvError
from kvstore.mvcc.encoding import field
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse
from kvstore.state.tasks.admission.quotas import admit_tasks
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.txn import AppliedResult, txn

# These fields have the same numbers in TaskSubmitResponse and TaskCompleteResponse.
_TXN_TAG: Final = b"\x22"
_KEYS_TXN_TAG: Final = b"\x7a"


async def run_signals(
    lifecycle: Lifecycle, group: WriteGroup, request: AnyTxn, responds: bool
) -> AppliedResult | KvError:
    """Run a txn that comes without tasks, but may send signals. Raises KvError."""
    no_tasks: Sequence[Task] = ()
    outcome = await txn(group, request, responds, partial(signals.prepare, lifecycle, group, no_tasks))
    if signals.send(lifecycle, group, outcome.ops):
        lifecycle.assign_waiting(group.entry_time)
    return outcome.result


async def run_txn(
    lifecycle: Lifecycle,
    group: WriteGroup,
    request: TaskSubmitRequest | TaskCompleteRequest,
    responds: bool,
    completed_queue: str | None,
    tasks_to_admit: Sequence[Task],
) -> tuple[bool, bytes | KvError, list[AnyOp]]:
    """Run the request's txn, if any. `tasks_to_admit` must fit in the quotas of their queues.

    Returns whether its compares held, the encoded txn field of the response, and the operations that have run. The
    caller passes those to `signals.send` once it has created the request's tasks.

    `completed_queue` is the queue of the task that the request completes, if any.
    `responds` says whether a response is needed.
    """
    txn_request = txn_of(request)
    if txn_request is None:
        admit_tasks(lifecycle, group, tasks_to_admit)
        return True, b"", []

    check = partial(_check, lifecycle, group, request.tasks, tasks_to_admit)
    succeeded, result, ops = await txn(group, txn_request, responds, check, completed_queue)
    if isinstance(result, KvError):
        return succeeded, result, ops
    return succeeded, txn_field(request, result.body), ops


def _check(
    lifecycle: Lifecycle,
    group: WriteGroup,
    submitted: Sequence[Task],
    tasks_to_admit: Sequence[Task],
    succeeded: bool,
    ops: list[AnyOp],
) -> None:
    """Raise KvError if the tasks or the signals would be refused. The txn calls this before it writes anything."""
    if succeeded:
        admit_tasks(lifecycle, group, tasks_to_admit)
    signals.prepare(lifecycle, group, submitted, succeeded, ops)


def txn_field(request: TaskSubmitRequest | TaskCompleteRequest, body: bytes) -> bytes:
    """Encode the response's field `keys_txn` or `txn`, whichever the request has. The body may be large."""
    tag = _KEYS_TXN_TAG if request.HasField("keys_txn") else _TXN_TAG
    return field(tag, body)


def with_txn(response: TaskSubmitResponse | TaskCompleteResponse, txn_response: bytes | KvError) -> bytes | KvError:
    """Encode a response together with its txn field. An error of the txn replaces the whole response."""
    if isinstance(txn_response, KvError):
        return txn_response
    return response.SerializeToString() + txn_response
