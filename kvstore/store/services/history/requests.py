"""Validates and authorizes the requests that stream the history of a range of keys.

With `only_readable`, a user asks for just those keys of the range that it may read. So a query works on `parts`, a list
of key intervals. For the range [a, z) and permissions for the prefixes b and k, the parts are [(b, c), (k, l)].
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.key_ranges import range_bounds
from kvstore.errors import KEY_NOT_PROVIDED, Code, KvError
from kvstore.pb import history_pb2 as pb
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth, Login
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check, identify
from kvstore.store.state.mvcc.history.changes import Bounds

PERMISSIONS_CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: the keys that the user may read have changed")

# The values of `range_end` that have a special meaning in etcd's API.
_SINGLE_KEY: Final = b""
_OPEN_END: Final = b"\0"


StreamRequest = pb.ReadHistoryRequest | pb.StateAtRequest | pb.DiffRequest | pb.FollowRequest


async def authorized_stream[Request: StreamRequest, Response](
    query: Callable[[Replica, Request, list[Bounds]], AsyncGenerator[Response]],
    replica: Replica,
    auth: Auth,
    request: Request,
    context: Any,
) -> AsyncGenerator[Response]:
    """Yield the responses of `query` for the readable parts. Raises KvError, also if those parts change meanwhile."""
    login = Login(auth, ContextCaller(context))
    _validate(request)
    if _needs_read_barrier(request):
        await replica.linearizable()

    parts = _readable_parts(auth.table, identify(auth, context), request)
    async with aclosing(query(replica, request, parts)) as responses:
        async for response in responses:
            if _readable_parts(auth.table, login.identity(), request) != parts:
                raise PERMISSIONS_CHANGED.fresh()
            yield response


def _validate(request: StreamRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.fresh()
    if isinstance(request, pb.ReadHistoryRequest | pb.FollowRequest) and request.kind not in pb.Change.Kind.values():
        raise invalid_argument(f"unknown kind of change {request.kind}")


def _needs_read_barrier(request: StreamRequest) -> bool:
    return isinstance(request, pb.FollowRequest) or not request.serializable


def _readable_parts(table: AuthTable, who: Identity, request: StreamRequest) -> list[Bounds]:
    """Return the intervals to read. Without `only_readable`, the whole range must be readable. Raises KvError."""
    bounds = range_bounds(request.key, request.range_end)
    if request.only_readable:
        check(table.refuse_stale(who))
        return table.readable(who.user, *bounds)
    check(table.refuse_read(who, request.key, request.range_end))
    return [bounds]


def is_empty_range(key: bytes, range_end: bytes) -> bool:
    return range_end not in (_SINGLE_KEY, _OPEN_END) and key >= range_end


def invalid_argument(message: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, message)
