"""The results of a transaction, and of the operations that only a transaction returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from kvstore.client.types.keys import DeleteResult, GetResult, Header, PutResult

if TYPE_CHECKING:
    from kvstore.common.transactions import AnyTxn
    from kvstore.pb import keys_pb2, rpc_pb2


@dataclass(frozen=True, slots=True)
class IncrementResult:
    """The result of `txn.increment`."""

    header: Header
    value: int  # the new number

    @classmethod
    def of(cls, message: keys_pb2.IncrementResponse) -> IncrementResult:
        return cls(Header.of(message.header), message.value)


@dataclass(frozen=True, slots=True)
class AppendResult:
    """The result of `txn.append`."""

    header: Header
    version: int  # the number of the stream's last event

    @classmethod
    def of(cls, message: keys_pb2.AppendResponse) -> AppendResult:
        return cls(Header.of(message.header), message.version)


@dataclass(frozen=True, slots=True)
class ExpireResult:
    """The result of `txn.expire`. It is true if the key exists."""

    header: Header
    exists: bool

    def __bool__(self) -> bool:
        return self.exists

    @classmethod
    def of(cls, message: keys_pb2.ExpireResponse) -> ExpireResult:
        return cls(Header.of(message.header), message.exists)


@dataclass(frozen=True, slots=True)
class TtlResult:
    """The result of `txn.ttl`. It is true if the key exists."""

    header: Header
    exists: bool
    ttl: float | None  # the seconds left, or None if the key has no TTL or does not exist

    def __bool__(self) -> bool:
        return self.exists

    @classmethod
    def of(cls, message: keys_pb2.TimeToLiveResponse) -> TtlResult:
        return cls(Header.of(message.header), message.exists, message.ttl_ms / 1000 or None)


@dataclass(frozen=True, slots=True)
class SubmitResult:
    """The result of `txn.submit`."""

    header: Header
    id: str  # the id of the new task, or of the existing task that it duplicates
    duplicate: bool  # no task was created, because its id or unique key was taken


@dataclass(frozen=True, slots=True)
class SignalResult:
    """The result of `txn.signal`."""

    header: Header


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of `Client.txn`. It is true if the transaction has succeeded."""

    header: Header
    succeeded: bool
    responses: tuple[OpResult, ...]  # the results of the executed operations, in order

    def __bool__(self) -> bool:
        return self.succeeded

    @classmethod
    def of(cls, message: rpc_pb2.TxnResponse | keys_pb2.KeysTxnResponse, request: AnyTxn | None = None) -> TxnResult:
        # Only the request shows which of its gets only count.
        executed: Iterator[Any] = iter(())
        if request is not None:
            executed = iter(request.success if message.succeeded else request.failure)
        responses = tuple(_op_result(response, next(executed, None)) for response in message.responses)
        return cls(Header.of(message.header), message.succeeded, responses)


OpResult: TypeAlias = (
    GetResult
    | PutResult
    | DeleteResult
    | TxnResult
    | IncrementResult
    | ExpireResult
    | TtlResult
    | SubmitResult
    | SignalResult
    | AppendResult
)

_OP_RESULTS: Final[dict[str, Callable[[Any], OpResult]]] = {
    "response_put": PutResult.of,
    "response_delete_range": DeleteResult.of,
    "response_increment": IncrementResult.of,
    "response_append": AppendResult.of,
    "response_expire": ExpireResult.of,
    "response_time_to_live": TtlResult.of,
    "response_signal": lambda message: SignalResult(Header.of(message.header)),
}


def _op_result(
    message: rpc_pb2.ResponseOp | keys_pb2.KeysResponseOp, request: rpc_pb2.RequestOp | keys_pb2.KeysOp | None
) -> OpResult:
    kind = message.WhichOneof("response") or "response_txn"
    if kind == "response_range":
        return GetResult.of(message.response_range, request is not None and request.request_range.count_only)
    if kind == "response_txn":
        return TxnResult.of(message.response_txn, None if request is None else request.request_txn)
    return _OP_RESULTS[kind](getattr(message, kind))
