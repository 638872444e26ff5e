"""The transactions that involve tasks: those of submissions and completions, and those that send signals.

A request with tasks takes three steps, so that it can start a workflow run and also send a signal to that run:

    outcome = await run_txn(...)    checks everything, and then writes the keys
    ...                             the caller creates or completes its tasks, unless a compare has failed
    return conclude_txn(...)        sends the signals, and encodes the response

A KvError that is raised refuses the request, and nothing has changed. A KvError that is returned means that the request
was applied, but that its response is too costly to send.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.common.transactions import AnyOp, AnyTxn, txn_of
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse
from kvstore.queues.state.tasks.admission.quotas import admit_tasks
from kvstore.queues.state.tasks.commands import signals
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.store.state.mvcc.encoding import field
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult, TxnOutcome, txn

# These fields have the same numbers in TaskSubmitResponse and TaskCompleteResponse.
_TXN_TAG: Final = b"\x22"  # field 4
_KEYS_TXN_TAG: Final = b"\x7a"  # field 15


async def run_signals(
    lifecycle: Lifecycle, group: WriteGroup, request: AnyTxn, needs_response: bool
) -> AppliedResult | KvError:
    """Run a txn that comes without tasks, but may send signals. Raises KvError."""
    no_tasks: Sequence[Task] = ()
    outcome = await txn(group, request, needs_response, partial(signals.prepare, lifecycle, group, no_tasks))
    has_sent_signals = signals.send(lifecycle, group, outcome.ops)
    if has_sent_signals:  # they may have woken runs
        lifecycle.assign_waiting(group.entry_time)
    return outcome.result


async def run_txn(
    lifecycle: Lifecycle,
    group: WriteGroup,
    request: TaskSubmitRequest | TaskCompleteRequest,
    needs_response: bool,
    completed_queue: str | None,
    tasks_to_admit: Sequence[Task],
) -> TxnOutcome | None:
    """Run the request's txn, or return None if it has none. Raises KvError.

    `completed_queue` is the queue of the task that the request completes, if any.
    `tasks_to_admit` must fit in the quotas of their queues.
    """
    txn_request = txn_of(request)
    if txn_request is None:
        admit_tasks(lifecycle, group, tasks_to_admit)
        return None

    # When compiled, a nested function would form a reference cycle with this coroutine.
    check = partial(_check_before_writing, lifecycle, group, request.tasks, tasks_to_admit)
    return await txn(group, txn_request, needs_response, check, completed_queue)


def _check_before_writing(
    lifecycle: Lifecycle,
    group: WriteGroup,
    submitted: Sequence[Task],
    tasks_to_admit: Sequence[Task],
    succeeded: bool,
    ops: list[AnyOp],
) -> None:
    """Raise KvError if the tasks or signals would be refused. The txn passes `succeeded` and the chosen `ops`."""
    if succeeded:
        admit_tasks(lifecycle, group, tasks_to_admit)
    signals.prepare(lifecycle, group, submitted, succeeded, ops)


def conclude_txn(
    lifecycle: Lifecycle,
    group: WriteGroup,
    request: TaskSubmitRequest | TaskCompleteRequest,
    outcome: TxnOutcome | None,
    response: TaskSubmitResponse | TaskCompleteResponse,
) -> bytes | KvError:
    """Send the signals of whichever branch has run, and encode `response` together with the txn's response."""
    if outcome is None:
        return response.SerializeToString()
    signals.send(lifecycle, group, outcome.ops)
    result = outcome.result
    if isinstance(result, KvError):
        return result
    return response.SerializeToString() + txn_field(request, result.body)


def txn_field(request: TaskSubmitRequest | TaskCompleteRequest, body: bytes) -> bytes:
    """Wrap an encoded txn response in the field that the request has used. This avoids parsing a large body."""
    tag = _KEYS_TXN_TAG if request.HasField("keys_txn") else _TXN_TAG
    return field(tag, body)
