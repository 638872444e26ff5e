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
    write: Callable[..., Any] = partial(calls.mutate, key=idempotency_key)
    sending = partial(tracing.sending, calls=calls, has_own_key=idempotency_key is not None)
    await require_features(calls, tasks, request, timeout)
    if tasks:
        await calls.require_level(levels.TRANSACTIONS, "tasks in `txn`", timeout)
        wanted = TaskSubmitRequest(tasks=tasks, skip_duplicates=True, **txn_field(request))
        for task in wanted.tasks:
            if idempotency_key and is_generated(task.id):
                task.id = ""  # let the cluster choose the id, so that a repeated request is identical
        with sending(wanted):
            response = await write(lambda e: e.tasks.Submit, wanted, timeout)
        outcome = txn_result(response)
        if response.duplicates and outcome is not None and outcome.succeeded:
            warn_if_reused(wanted.tasks[at] for at in response.duplicates)
        return _with_tasks(then, response, outcome)
    call: Callable[..., Any] = calls.read if txn.reads_only(request) else write
    if not isinstance(request, KeysTxnRequest):
        with sending(request):
            return TxnResult.of(await call(lambda e: e.kv.Txn, request, timeout))
    if keeps_ttl(request):
        await calls.require_level(levels.TRANSACTIONS, "keep_ttl", timeout)
    with sending(request):
        return TxnResult.of(await of_keys_service(call(lambda e: e.keys.Txn, request, timeout)))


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
    found = [*(operations or ()), *map(txn.submit, tasks or ())]
    return [one for one in found if not isinstance(one, Task)], [one for one in found if isinstance(one, Task)]


def _with_tasks(then: Sequence[txn.Operation], response: TaskSubmitResponse, result: TxnResult | None) -> TxnResult:
    assert result is not None
    if not result.succeeded:
        return result
    others = iter(result.responses)
    duplicates = set(response.duplicates)
    tasks = (SubmitResult(result.header, id_, at in duplicates) for at, id_ in enumerate(response.ids))
    return replace(result, responses=tuple(next(tasks) if isinstance(one, Task) else next(others) for one in then))


def txn_field(request: AnyTxn | None) -> dict[str, Any]:
    """Return the txn as a keyword argument, `txn` or `keys_txn`, for a task's submit or complete request."""
    return {"keys_txn" if isinstance(request, KeysTxnRequest) else "txn": request}


def txn_result(response: TaskSubmitResponse | TaskCompleteResponse) -> TxnResult | None:
    if not (response.HasField("txn") or response.HasField("keys_txn")):
        return None
    result = TxnResult.of(response.txn if response.HasField("txn") else response.keys_txn)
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
