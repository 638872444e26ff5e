"""Decides whether a call was ended by the cluster, or by the network or a proxy.

A failure of the network or a proxy is an *interruption*. It becomes `Unavailable`, whatever code gRPC gives it, so that
every call and stream treats it as a broken connection.

A member marks its own errors with a reason code in the trailers. An error without that code is judged by its text.
"""

import re
import sys
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast

from kvstore.client.errors import ClientError, NotConnected, Unavailable, from_status
from kvstore.errors import PERMISSION_DENIED, REASON, Code, KvError

if TYPE_CHECKING:
    from grpc.aio import AioRpcError

# Errors that have no reason code, and yet are not interruptions.
_APPLICATION_ERROR_PREFIXES: Final = (
    # From etcd, or through a proxy that drops the trailer
    "etcdserver: ",
    "kvstore: ",
    "grpc: ",
    "auth: ",
    "bcrypt: ",
    "mvcc: ",
    "membership: ",
    "mutex: ",
    "election: ",
    # From a channel that cannot encode or decode a message
    "Exception ",
    "received unexpected content-type",
)
# The texts with which the client's own channel reports that a call has got no gRPC status.
_NEVER_SENT_PREFIX: Final = "failed to connect to all addresses"
_BROKEN_STREAM_PREFIXES: Final = (
    "Received RST_STREAM",
    "Stream removed",
    "No status received",
    "server closed the stream without sending trailers",
    "the server ended the call within a message",
)
_HTTP_STATUS_PREFIX: Final = "Received http2 header with status: "  # followed by three digits, such as 502
# In "...; last error: UNKNOWN: 10.0.0.1:2379: Connection refused", the cause is "Connection refused".
_CONNECT_FAILURE: Final = re.compile(r"(?:last error: )(?:[A-Z_]+: )?(?:\S+: )?(?P<cause>.*)", re.DOTALL)
_NAMED_KEYS_MAX: Final = 3
_CLIENT_CLOSED_REQUEST: Final = 499  # an HTTP status that only proxies use
# The statuses below 500 that are worth a retry, unlike 403 or 413. Traefik responds with 404 while it starts.
_TEMPORARY_HTTP_STATUSES: Final = (HTTPStatus.NOT_FOUND, HTTPStatus.REQUEST_TIMEOUT, _CLIENT_CLOSED_REQUEST)


def rpc_error() -> type[AioRpcError]:
    """Return `AioRpcError` for an `except` clause, without importing grpc, which takes longer than most calls.

    Until a channel has imported grpc, there can be no such error, and the result is `()`, which catches nothing.
    """
    error_class: Any = getattr(sys.modules.get("grpc.aio"), "AioRpcError", ())
    return cast("type[AioRpcError]", error_class)


def error_of(failure: AioRpcError) -> KvError:
    number, _name = failure.code().value
    return KvError(Code(number), failure.details() or "")


def to_client_error(error: AioRpcError, url: str, *, mutation: bool, is_stream: bool = False) -> ClientError:
    """Convert the failure of a call that was passed to the channel for `url`.

    mutation: the call is a write, so an interruption leaves its outcome unknown.
    """
    status = error_of(error)
    code = status.code
    details = status.message
    if code is Code.UNAVAILABLE and details.startswith(_NEVER_SENT_PREFIX):
        return not_connected(url, details)
    if has_no_route(error):
        return Unavailable(f"the proxy at {url} has no route for the call")

    reason = _reason_code(error)
    is_interrupted = not reason and _is_interruption(code, details, is_stream)
    # If the program cancels a call, it gets no gRPC status. So the status CANCELLED comes from a proxy or from a member
    # that is stopping.
    if is_interrupted or code is Code.CANCELLED:
        return Unavailable(f"the call to {url} was interrupted: {details}", outcome_unknown=mutation)
    return from_status(code, details, mutation=mutation, reason=reason)


def name_denied_keys(error: ClientError, request: object) -> None:
    """Add the request's keys to the text of a denial. The member does not say which of them it has refused."""
    if not error.message.endswith(PERMISSION_DENIED.message) or not hasattr(request, "ListFields"):
        return
    from kvstore.common.accesses import named_accesses  # imported late, since it loads protobuf

    keys = list(dict.fromkeys(map(str, named_accesses(request, kind=""))))
    if keys:
        named = ", ".join(keys[:_NAMED_KEYS_MAX]) + (", ..." if len(keys) > _NAMED_KEYS_MAX else "")
        error.args = (f"{error.message} ({'keys' if len(keys) > 1 else 'key'}: {named})",)


def has_no_route(error: AioRpcError) -> bool:
    """Return whether the error is Envoy's form of a 404: the code UNIMPLEMENTED without a message.

    kvstore and etcd always send a message with that code.
    """
    return error_of(error) == KvError(Code.UNIMPLEMENTED, "")


def not_connected(url: str, details: str) -> NotConnected:
    match = _CONNECT_FAILURE.search(details)
    cause = match["cause"] if match else details
    return NotConnected(f"cannot connect to {url}: {cause}")


def _reason_code(error: AioRpcError) -> str:
    """Return the reason code that a member has put into the trailers, or "" if there is none."""
    trailers: Any = error.trailing_metadata() or ()
    for name, value in trailers:
        if name == REASON:
            return str(value)
    return ""


def _is_interruption(code: Code, details: str, is_stream: bool) -> bool:
    status = _http_status(details)
    if status is not None:
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TEMPORARY_HTTP_STATUSES

    # A stream should reconnect after an unfamiliar error, whereas a single call can report the error to its caller.
    if is_stream and code in (Code.UNKNOWN, Code.INTERNAL):
        return not details.startswith(_APPLICATION_ERROR_PREFIXES)
    return details.startswith(_BROKEN_STREAM_PREFIXES)


def _http_status(details: str) -> int | None:
    """Return the HTTP status that a proxy has sent in place of a gRPC response, or None if it has not."""
    if not details.startswith(_HTTP_STATUS_PREFIX):
        return None
    digits = details.removeprefix(_HTTP_STATUS_PREFIX)[:3]
    if not digits.isdecimal():
        return None
    return int(digits)
