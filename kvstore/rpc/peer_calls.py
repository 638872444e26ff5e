"""Unary calls between members, as raw bytes, over any server and channel with the interface of grpc.aio.

A KvError that the remote member raises arrives unchanged, and is marked as such in the trailing metadata. An unmarked
error comes from gRPC itself, so it does not tell whether the remote member has carried out the request.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import MALFORMED, TIMEOUT, TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.rpc.server.contexts import abort

log = structlog.get_logger(__name__)

Metadata: TypeAlias = Mapping[str, str | bytes]
Answer: TypeAlias = Callable[[str, bytes, Metadata], Awaitable[bytes]]  # (method, request, metadata); raises KvError

KV_ERROR: Final = "kvstore-error"  # the trailer that marks an error as the remote member's own
PEER: Final = ":peer"  # the key under which a handler finds the caller's address in the metadata


def serve(server: Any, service: str, methods: tuple[str, ...], answer: Answer) -> None:
    """Register the service on a server that has not started."""
    handlers = {name: grpc.unary_unary_rpc_method_handler(partial(_handle, name, answer)) for name in methods}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))


async def _handle(name: str, answer: Answer, request: bytes, context: Any) -> bytes:
    try:
        metadata = {**dict(context.invocation_metadata() or ()), PEER: context.peer()}
        return await answer(name, request, metadata)
    except KvError as raised:
        error = raised
    except DecodeError:
        error = MALFORMED
    except Exception:  # a bug here must not leave the caller waiting
        log.exception("peer call handler failed", method=name)
        error = UNEXPECTED
    await abort(context, error, (KV_ERROR, "1"))


async def call(channel: Any, path: str, request: bytes, timeout: float, metadata: list[tuple[str, str]]) -> bytes:
    """Call a peer. Raises KvError; after TIMEOUT or TIMEOUT_CONNECTION_LOST the outcome of the request is unknown."""
    try:
        # Without a serializer and a deserializer, the call takes and returns bytes.
        response: bytes = await channel.unary_unary(path, None, None)(request, timeout=timeout, metadata=metadata)
    except grpc.aio.AioRpcError as error:
        raise _translated(error).fresh() from ConnectionError(error.details())
    return response


def _translated(error: grpc.aio.AioRpcError) -> KvError:
    number, _name = error.code().value
    code = Code(number)
    text = error.details() or ""
    metadata: Any = error.trailing_metadata() or ()
    if KV_ERROR in dict(metadata):
        return KvError(code, text)
    if code is Code.DEADLINE_EXCEEDED:
        return TIMEOUT
    if code in {Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL}:
        return TIMEOUT_CONNECTION_LOST
    return KvError(code, f"etcdserver: {text}") if text else UNEXPECTED
