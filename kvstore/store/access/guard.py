"""Checks a caller's permissions before the handler of its RPC runs. kvstore/auth/methods.py has the rules.

This member may lag behind the one that issued a token or changed a permission. So a call may have to wait:

- for its token, if that comes from a log entry or an OIDC key that this member does not have yet;
- for the newest permissions, before it is refused, or admitted without any later check.

Any change of users or roles can overtake an admitted call, which then fails with AUTH_OLD_REVISION and has no effect.
etcd's clients know that error. A call of Keys or Tasks is instead checked and handled again.
"""

from collections.abc import Callable
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.auth import methods
from kvstore.common.rpcs import REPEATED
from kvstore.errors import AUTH_OLD_REVISION, USER_EMPTY, KvError
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, MemberAddRequest, PutRequest, RangeRequest, TxnRequest
from kvstore.rpc.server.base import Call, Caller, CallHandler, Stream, StreamHandler, StreamHandlerFactory, WatchedCall
from kvstore.rpc.server.gate import handle
from kvstore.store.access.callers import Callers
from kvstore.store.access.deferred_stream import DeferredStream
from kvstore.store.background import Background
from kvstore.store.replica import Replica, try_linearizable
from kvstore.store.state.checks import check_delete_range, check_put, check_range, check_txn, good_peer_urls

log = structlog.get_logger(__name__)

LOG_SECONDS: Final = 60.0  # the least time between two log lines about calls without a login
HELD_BYTES_MAX: Final = 4 << 20  # how much a stream buffers while its member catches up
AUTHORIZE_SECONDS: Final = 1.0  # short, because operators need the status of a member that lags or is cut off
REPEATS_MAX: Final = 20  # how often a request is repeated while changes of users or roles keep overtaking it

# By method: a function of the encoded request and --max-txn-ops that raises KvError if the request is invalid.
_VALIDATORS: Final[dict[str, Callable[[bytes, int], object]]] = {
    "/etcdserverpb.KV/Range": lambda request, _: check_range(RangeRequest.FromString(request)),
    "/etcdserverpb.KV/RangeStream": lambda request, _: check_range(RangeRequest.FromString(request)),
    "/etcdserverpb.KV/Put": lambda request, _: check_put(PutRequest.FromString(request)),
    "/etcdserverpb.KV/DeleteRange": lambda request, _: check_delete_range(DeleteRangeRequest.FromString(request)),
    "/etcdserverpb.KV/Txn": lambda request, max_ops: check_txn(TxnRequest.FromString(request), max_ops),
    "/etcdserverpb.Cluster/MemberAdd": lambda request, _: good_peer_urls(
        MemberAddRequest.FromString(request).peerURLs, allow_unix=True
    ),
}


@final
class _RepeatableCall(WatchedCall):
    """One try of a call. If a change of users or roles overtakes it, `repeat` takes the call over."""

    __slots__ = ("_is_overtaken", "_repeat")

    def __init__(self, call: Call, repeat: Callable[[], object]) -> None:
        super().__init__(call, answered=None)
        self._repeat = repeat
        self._is_overtaken = False

    def fail(self, error: KvError) -> None:
        if self._is_overtaken:
            return
        if error != AUTH_OLD_REVISION:
            super().fail(error)
            return
        self._is_overtaken = True
        self.leave_place()  # the next try waits for a turn of its own
        self._repeat()


@final
class PermissionGuard:
    def __init__(self, replica: Replica, callers: Callers) -> None:
        self._replica = replica
        self._store = replica.store
        self._callers = callers
        self._background = Background()
        self._log_at = 0.0

    async def stop(self) -> None:
        await self._background.stop()

    # Calls

    def admit(self, method: str, calls: list[Call], handler: CallHandler) -> list[Call]:
        """Return the calls that may proceed now. The others are checked again once this member has caught up."""
        admitted = []
        for call in calls:
            if self._callers.is_token_ahead(call) or self._refusal(method, call, call.request) is not None:
                self._background.start(self._admit_later(method, call, handler))
            else:
                admitted.append(self._repeatable(method, call, handler, repeats=0))
        return admitted

    async def _admit_later(self, method: str, call: Call, handler: CallHandler, repeats: int = 0) -> None:
        try:
            await self.check(method, call, call.request)
        except KvError as error:
            if error == USER_EMPTY and self._replica.now() >= self._log_at:
                self._log_at = self._replica.now() + LOG_SECONDS
                log.info("refused a call without a login", method=method, client=call.peer)
            call.fail(error.with_traceback(None))
        else:
            handle([self._repeatable(method, call, handler, repeats)], handler)

    def _repeatable(self, method: str, call: Call, handler: CallHandler, repeats: int) -> Call:
        """Return the call as its handler gets it. `repeats` counts its earlier tries."""
        if method not in REPEATED or repeats == REPEATS_MAX:
            return call
        return _RepeatableCall(call, lambda: self._background.start(self._repeat(method, call, handler, repeats + 1)))

    async def _repeat(self, method: str, call: Call, handler: CallHandler, repeats: int) -> None:
        await self.wait_for_permissions()  # apply reports a refusal before the store shows the change behind it
        if call.cancelled:
            call.fail(AUTH_OLD_REVISION)
        else:
            await self._admit_later(method, call, handler, repeats)

    async def check(self, method: str, caller: Caller, request: bytes) -> None:
        """Raise KvError if the caller may not make this request."""
        await self._callers.wait_for_token(caller)
        refused = self._refusal(method, caller, request) if self._callers.are_checked else None
        if refused is not None or self._needs_newest_permissions(method):
            await self.wait_for_permissions()
            refused = self._refusal(method, caller, request)
        if refused is not None:
            raise refused.fresh()

    def _needs_newest_permissions(self, method: str) -> bool:
        """Whether even a call that seems to be permitted must wait for the newest permissions."""
        if method not in methods.DECIDED_BY_RULE:
            return False  # the permissions are checked again when the request is applied or read
        if self._store.auth.enabled:
            return True
        # Authentication may have just been enabled. Only the methods that need root wait to find that out.
        return methods.METHODS[method] is methods.root

    def _refusal(self, method: str, caller: Caller, request: bytes) -> KvError | None:
        """Return why the request is refused according to what this member has applied, or None if it is permitted."""
        if methods.METHODS[method] in methods.WITHOUT_TOKEN:
            return None
        try:
            refused = methods.refusal(method, self._store.auth, self._callers.identify(caller), request)
        except KvError as error:
            refused = error
        if refused is None:
            return None
        return self._validation_error(method, request) or refused

    def _validation_error(self, method: str, request: bytes) -> KvError | None:
        """Return the validation error of a request, if any. As in etcd, it takes precedence over permission errors."""
        check = _VALIDATORS.get(method)
        try:
            if check is not None:
                check(request, self._replica.config.max_txn_ops)
        except KvError as error:
            return error
        except DecodeError:
            pass
        return None

    # Streams

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        """Hold back a new stream's handler until this member knows the caller's token and the newest permissions."""
        deferred = DeferredStream(stream, factory, HELD_BYTES_MAX)
        self._background.start(self._open_later(stream, deferred))
        return deferred

    async def _open_later(self, stream: Stream, deferred: DeferredStream) -> None:
        await self._callers.wait_for_token(stream)
        await self.wait_for_permissions()
        deferred.begin()

    async def wait_for_permissions(self) -> None:
        """Wait for the changes of users and roles that were acknowledged, unless this member cannot get them soon."""
        if self._replica.leader_id:
            await try_linearizable(self._replica, AUTHORIZE_SECONDS)
