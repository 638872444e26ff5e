"""Decides whether a call was ended by the cluster, or by the network or a proxy.

The latter is always `Unavailable`, whatever code gRPC gives it, so every call and stream treats it as a broken
connection. A member marks its own errors with a reason code. etcd and older members do not, but their texts are known.
Any other unknown or internal error interrupts a stream. A single call has a caller to report it to.
"""

import re
import sys
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast

from kvstore.client.errors import ClientError, NotConnected, Unavailable, from_status
from kvstore.errors import REASON, Code, KvError

if TYPE_CHECKING:
    from grpc.aio import AioRpcError

# How the texts of etcd and of older members begin, and those of a channel that cannot encode or decode a message.
_KNOWN: Final = (
    "etcdserver: ",
    "kvstore: ",
    "grpc: ",
    "auth: ",
    "bcrypt: ",
    "mvcc: ",
    "membership: ",
    "mutex: ",
    "election: ",
    "Exception ",
    "received unexpected content-type",
)
# What a channel, native or grpcio, reports if a call has got no gRPC status
_NEVER_SENT: Final = "failed to connect to all addresses"
_BROKEN: Final = (
    "Received RST_STREAM",
    "Stream removed",
    "No status received",
    "server closed the stream without sending trailers",
    "the server ended the call within a message",
)
_HTTP_STATUS: Final = "Received http2 header with status: "
_CAUSE: Final = re.compile(r"(?:last error: )(?:[A-Z_]+: )?(?:\S+: )?(.*)", re.DOTALL)
# Other statuses below 500, such as 403 and 413, are a proxy's lasting refusals. Traefik has 404 while it starts.
_TEMPORARY_STATUSES: Final = (HTTPStatus.NOT_FOUND, HTTPStatus.REQUEST_TIMEOUT, 499)


def rpc_error() -> "type[AioRpcError]":
    """Return `AioRpcError` for an `except` clause, without importing grpc, which takes longer than most calls.

    Until a channel has imported grpc, there can be no such error, and the result matches nothing.
    """
    error_class: Any = getattr(sys.modules.get("grpc.aio"), "AioRpcError", ())
    return cast("type[AioRpcError]", error_class)


def error_of(failure: "AioRpcError") -> KvError:
    number, _name = failure.code().value
    return KvError(Code(number), failure.details() or "")


def to_client_error(error: "AioRpcError", url: str, *, mutation: bool, is_stream: bool = False) -> ClientError:
    """Convert the failure of a call that was passed to the channel for `url`."""
    status = error_of(error)
    code = status.code
    details = status.message
    if code is Code.UNAVAILABLE and details.startswith(_NEVER_SENT):
        return not_connected(url, details)
    if has_no_route(error):
        return Unavailable(f"the proxy at {url} has no route for the call")

    reason = _reason_code(error)
    is_interrupted = not reason and _is_interruption(code, details, is_stream)
    # The program's own cancellation has no status, so CANCELLED comes from a proxy or from a member that is stopping.
    if is_interrupted or code is Code.CANCELLED:
        return Unavailable(f"the call to {url} was interrupted: {details}", outcome_unknown=mutation)
    return from_status(code, details, mutation=mutation, reason=reason)


def has_no_route(error: "AioRpcError") -> bool:
    """Return whether this is a proxy's 404 in gRPC's form, as Envoy sends it. kvstore and etcd always give a text."""
    return error_of(error) == KvError(Code.UNIMPLEMENTED, "")


def not_connected(url: str, details: str) -> NotConnected:
    cause = _CAUSE.search(details)
    return NotConnected(f"cannot connect to {url}: {cause[1] if cause else details}")


def _reason_code(error: "AioRpcError") -> str:
    trailers: Any = error.trailing_metadata() or ()
    for name, value in trailers:
        if name == REASON:
            return str(value)
    return ""


def _is_interruption(code: Code, details: str, is_stream: bool) -> bool:
    digits = details.removeprefix(_HTTP_STATUS)[:3]
    if details.startswith(_HTTP_STATUS) and digits.isdecimal():
        status = int(digits)
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TEMPORARY_STATUSES
    if is_stream and code in (Code.UNKNOWN, Code.INTERNAL):
        return not details.startswith(_KNOWN)
    return details.startswith(_BROKEN)
