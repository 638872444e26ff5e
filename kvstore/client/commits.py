"""Sends a transaction through the simplest RPC that can carry it, so that etcd can serve it if possible.

    The transaction has        RPC             Request
    only etcd's operations     KV.Txn          TxnRequest
    TTLs, increments, appends  Keys.Txn        KeysTxnRequest
    tasks to submit            Tasks.Submit    the tasks, and one of those two requests for the other operations

Tasks.Complete embeds a transaction in the same way as Tasks.Submit.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from kvstore.client import tracing
from kvstore.client import txn as ops
from kvstore.client.calls import Calls
from kvstore.client.errors import Unimplemented
from kvstore.client.task_ids import is_generated, warn_if_reused
from kvstore.client.types import Header, SubmitResult, TxnResult
from kvstore.common.transactions import AnyTxn
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse


async def commit(
    calls: Calls,
    when: Sequence[Compare],
    then: Sequence[ops.Operation],
    otherwise: Sequence[ops.AnyRequest],
    idempotency_key: str | None,
    timeout: float | None,
) -> TxnResult:
    """Build and send the request for `Client.txn`."""
    then = list(then)
    key_operations, tasks = split_tasks(then)
    transaction = ops.txn(when, key_operations, otherwise)  # a KeysTxnRequest only if an operation needs that
    if tasks:
        response = await _submit_with_transaction(calls, tasks, transaction, idempotency_key, timeout)
        return _result_with_tasks(then, transaction, response)

    send: Callable[..., Any] = partial(calls.mutate, own_key=idempotency_key)
    if ops.reads_only(transaction):
        send = calls.read  # a read is safe to retry without an idempotency key

    with tracing.sending(transaction, calls, has_idempotency_key=idempotency_key is not None):
        if isinstance(transaction, KeysTxnRequest):
            call = with_etcd_hint(send(lambda e: e.keys.Txn, transaction, timeout))
        else:
            call = send(lambda e: e.kv.Txn, transaction, timeout)
        return TxnResult.of(await call, transaction)


async def _submit_with_transaction(
    calls: Calls, tasks: Sequence[Task], transaction: AnyTxn, idempotency_key: str | None, timeout: float | None
) -> TaskSubmitResponse:
    """Submit the tasks if the transaction's comparisons hold. A task that exists already is skipped."""
    request = TaskSubmitRequest(tasks=tasks, skip_duplicates=True, **txn_field(transaction))
    for task in request.tasks:
        if idempotency_key and is_generated(task.id):
            # A program that repeats the call generates new ids, but the same key requires an identical request.
            task.ClearField("id")  # the cluster then chooses the id

    with tracing.sending(request, calls, has_idempotency_key=idempotency_key is not None):
        response = await calls.mutate(lambda e: e.tasks.Submit, request, timeout, idempotency_key)

    has_succeeded = response.txn.succeeded or response.keys_txn.succeeded  # only one of the two fields is set
    if has_succeeded and response.duplicates:
        warn_if_reused(request.tasks[task_index] for task_index in response.duplicates)
    return response


def split_tasks(
    operations: Iterable[ops.Operation], extra_tasks: Iterable[Task] = ()
) -> tuple[list[ops.AnyRequest], list[Task]]:
    """Return the operations that are not tasks, and the tasks of both arguments. None counts as empty."""
    requests: list[ops.AnyRequest] = []
    tasks: list[Task] = []
    for operation in operations or ():
        if isinstance(operation, Task):
            tasks.append(operation)
        else:
            requests.append(operation)
    tasks += map(ops.submit, extra_tasks or ())  # checks that each is a task
    return requests, tasks


def _result_with_tasks(then: Sequence[ops.Operation], transaction: AnyTxn, response: TaskSubmitResponse) -> TxnResult:
    """Return the transaction's result, with a `SubmitResult` at the position of each task in `then`.

    For [put, task, get], the cluster returns the responses to [put, get], and the task's id in a separate list.
    """
    result = txn_result(response, transaction)
    assert result is not None
    if not result.succeeded:
        return result

    task_positions = [position for position, operation in enumerate(then) if isinstance(operation, Task)]
    duplicate_indexes = set(response.duplicates)
    responses = list(result.responses)
    for task_index, position in enumerate(task_positions):
        is_duplicate = task_index in duplicate_indexes
        responses.insert(position, SubmitResult(result.header, response.ids[task_index], is_duplicate))
    return replace(result, responses=tuple(responses))


def txn_field(request: AnyTxn | None) -> dict[str, Any]:
    """Return the keyword argument that embeds a transaction in a TaskSubmitRequest or a TaskCompleteRequest."""
    if isinstance(request, KeysTxnRequest):
        return {"keys_txn": request}
    return {"txn": request}


def txn_result(response: TaskSubmitResponse | TaskCompleteResponse, request: AnyTxn | None) -> TxnResult | None:
    """Return the result of the transaction that a submission or a completion has carried, if it had one."""
    if response.HasField("txn"):
        result = TxnResult.of(response.txn, request)
    elif response.HasField("keys_txn"):
        result = TxnResult.of(response.keys_txn, request)
    else:
        return None
    return TxnResult(Header.of(response.header), result.succeeded, result.responses)


async def with_etcd_hint[T](call: Awaitable[T]) -> T:
    """Await a call of the Keys service. If the server lacks that service, raise an error that explains why."""
    try:
        return await call
    except Unimplemented as error:
        raise Unimplemented(
            f"TTLs on keys and increments need kvstore; etcd has neither ({error.message})",
            outcome_unknown=error.outcome_unknown,
        ) from None
