"""Translates a transaction into the oldest request that can carry it, so that etcd and older members can serve it.

only etcd's operations     KV.Txn
TTLs or increments         Keys.Txn
tasks                      Tasks.Submit or Tasks.Complete, with one of those two txns inside
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from kvstore.client import tracing, txn
from kvstore.client.calls import Calls
from kvstore.client.errors import Unimplemented
from kvstore.client.task_ids import is_generated, warn_if_reused
from kvstore.client.types import Header, SubmitResult, TxnResult
from kvstore.common import levels
from kvstore.common.task_rules import newest_option
from kvstore.common.transactions import AnyTxn, has_signals, keeps_ttl
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse

T = TypeVar("T")


async def commit(
    calls: Calls,
    when: Sequence[Compare],
    then: Sequence[txn.Operation],
    otherwise: Sequence[txn.AnyRequest],
    idempotency_key: str | None,
    timeout: float | None,
) -> TxnResult:
    """Build and send the request for `Client.txn`."""
    then = list(then)
    operations, tasks = split_tasks(then)
    request = txn.txn(when, operations, otherwise)
    await require_features(calls, tasks, request, timeout)
    if tasks:
        response = await _submit(calls, tasks, request, idempotency_key, timeout)
        return _result_with_tasks(then, response)

    send: Callable[..., Any] = partial(calls.mutate, key=idempotency_key)
    if txn.reads_only(request):
        send = calls.read
    if isinstance(request, KeysTxnRequest) and keeps_ttl(request):
        await calls.require_level(levels.TRANSACTIONS, "keep_ttl", timeout)

    with tracing.sending(request, calls, has_own_key=idempotency_key is not None):
        if isinstance(request, KeysTxnRequest):
            return TxnResult.of(await of_keys_service(send(lambda e: e.keys.Txn, request, timeout)))
        return TxnResult.of(await send(lambda e: e.kv.Txn, request, timeout))


async def _submit(
    calls: Calls, tasks: Sequence[Task], transaction: AnyTxn, idempotency_key: str | None, timeout: float | None
) -> TaskSubmitResponse:
    await calls.require_level(levels.TRANSACTIONS, "tasks in `txn`", timeout)
    request = TaskSubmitRequest(tasks=tasks, skip_duplicates=True, **txn_field(transaction))
    for task in request.tasks:
        if idempotency_key and is_generated(task.id):
            task.id = ""  # let the cluster choose the id, so that a repeated request is identical

    with tracing.sending(request, calls, has_own_key=idempotency_key is not None):
        response = await calls.mutate(lambda e: e.tasks.Submit, request, timeout, key=idempotency_key)

    has_succeeded = response.txn.succeeded or response.keys_txn.succeeded
    if has_succeeded and response.duplicates:
        warn_if_reused(request.tasks[position] for position in response.duplicates)
    return response


async def require_features(calls: Calls, tasks: Iterable[Task], request: AnyTxn | None, timeout: float | None) -> None:
    """Raise `UpgradeRequired` if older members would ignore an option of the tasks, or would not know a signal."""
    level, feature = newest_option(tasks)
    if level < levels.WORKFLOWS and has_signals(request):
        level = levels.WORKFLOWS
        feature = "signals"
    if level:
        await calls.require_level(level, feature, timeout)


def split_tasks(
    operations: Iterable[txn.Operation], tasks: Iterable[Task] = ()
) -> tuple[list[txn.AnyRequest], list[Task]]:
    """Return the operations that are not tasks, and the tasks from both `operations` and `tasks`."""
    requests: list[txn.AnyRequest] = []
    all_tasks: list[Task] = []
    for operation in operations or ():
        if isinstance(operation, Task):
            all_tasks.append(operation)
        else:
            requests.append(operation)
    all_tasks += map(txn.submit, tasks or ())
    return requests, all_tasks


def _result_with_tasks(then: Sequence[txn.Operation], response: TaskSubmitResponse) -> TxnResult:
    """Return the transaction's result, with a `SubmitResult` at the position of each task in `then`."""
    result = txn_result(response)
    assert result is not None
    if not result.succeeded:
        return result

    duplicates = set(response.duplicates)
    task_ids = enumerate(response.ids)
    responses = list(result.responses)
    for position, operation in enumerate(then):
        if isinstance(operation, Task):
            number, task_id = next(task_ids)
            responses.insert(position, SubmitResult(result.header, task_id, number in duplicates))
    return replace(result, responses=tuple(responses))


def txn_field(request: AnyTxn | None) -> dict[str, Any]:
    """Return the txn as a keyword argument, `txn` or `keys_txn`, for a task's submit or complete request."""
    return {"keys_txn" if isinstance(request, KeysTxnRequest) else "txn": request}


def txn_result(response: TaskSubmitResponse | TaskCompleteResponse) -> TxnResult | None:
    """Return the result of the transaction that a submission or a completion has carried, if it had one."""
    if response.HasField("txn"):
        result = TxnResult.of(response.txn)
    elif response.HasField("keys_txn"):
        result = TxnResult.of(response.keys_txn)
    else:
        return None
    return TxnResult(Header.of(response.header), result.succeeded, result.responses)


async def of_keys_service(call: Awaitable[T]) -> T:
    """Await a call of the Keys service. If the server lacks that service, raise an error that explains why."""
    try:
        return await call
    except Unimplemented as error:
        raise Unimplemented(
            f"TTLs on keys and increments need a newer kvstore on all members; etcd has neither ({error.message})",
            outcome_unknown=error.outcome_unknown,
        ) from None
