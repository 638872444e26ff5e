"""etcdserverpb.Watch: connects clients' streams to the watch hub, and runs its two background tasks.

One task sends past events to the watchers that are behind. It sends each watcher a limited batch in turn, as long as
the watcher's stream has room. The hub or a drained stream wakes this task. The other task passes the current time to
the hub, which needs it for progress notifications.
"""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.common.failpoints import fail_async
from kvstore.errors import PERMISSION_DENIED, TOO_MANY_REQUESTS, Code, KvError
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvstore.rpc.server.base import Stream
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.rules import OnDenied
from kvstore.store.access import HELD_BYTES_MAX, LOGGED_OUT, Auth, Login
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check
from kvstore.store.state.mvcc.watch import WatchStream
from kvstore.store.state.mvcc.watch.watcher import Watcher

log = structlog.get_logger(__name__)

OpenWatch: TypeAlias = tuple[str, Stream, Watcher]  # the text is the name of its user

WATCH: Final = "/etcdserverpb.Watch/Watch"
MALFORMED_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: failed to unmarshal the received message: malformed message")
TICK_SECONDS_MAX: Final = 1.0
TICKS_PER_PROGRESS_INTERVAL: Final = 4  # so that a progress notification is at most a quarter of its interval late
RETRY_SECONDS: Final = 1.0  # the pause after an error in catching up

_CANCEL_REQUEST_TAG: Final = b"\x12"
_PROGRESS_REQUEST_TAG: Final = b"\x1a"


@final
class WatchService:
    def __init__(self, replica: Replica, auth: Auth, user_quotas: UserQuotas) -> None:
        self._replica = replica
        self._auth = auth
        self._user_quotas = user_quotas
        self._hub = replica.hub
        self._wakeup = asyncio.Event()
        self._hub.wake = self._wakeup.set
        self._handlers: dict[WatchHandler, None] = {}  # an ordered set
        auth.on_change.append(self._recheck_permissions)

    def register(self, rpc: RpcServer) -> None:
        rpc.add_stream(WATCH, partial(self._open, rpc.on_denied))

    def open_watches(self) -> list[OpenWatch]:
        return [(one.user, one.stream, watcher) for one in self._handlers for watcher in one.watchers.values()]

    def _open(self, on_denied: OnDenied, stream: Stream) -> WatchHandler:
        watches = self._hub.open_stream(stream)
        handler = WatchHandler(stream, watches, self._closed, on_denied, self._auth, self._user_quotas)
        self._handlers[handler] = None
        return handler

    def _closed(self, handler: WatchHandler) -> None:
        self._handlers.pop(handler, None)

    def _recheck_permissions(self) -> None:
        for handler in list(self._handlers):
            handler.cancel_unauthorized_watches()

    async def catch_up(self) -> None:
        """Send past events to the watchers that are behind, until cancelled."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            try:
                await fail_async("watchBeforeSync")
                while await self._hub.sync_unsynced():  # noqa: ASYNC110  # each call does one slice
                    await asyncio.sleep(0)
            except Exception:  # one watch that fails must not stop all others
                log.exception("could not catch up unsynced watches")
                await asyncio.sleep(RETRY_SECONDS)
                self._wakeup.set()

    async def run(self) -> None:
        """Pass the time to the hub for its progress notifications, until cancelled."""
        loop = asyncio.get_running_loop()
        seconds = min(TICK_SECONDS_MAX, self._hub.limits.progress_seconds / TICKS_PER_PROGRESS_INTERVAL)
        while True:
            self._hub.tick(loop.time())
            await asyncio.sleep(seconds_to_beat(seconds))


@final
class WatchHandler:
    """One stream: parses its messages and calls the hub."""

    def __init__(
        self,
        stream: Stream,
        watches: WatchStream,
        on_closed: Callable[[WatchHandler], None],
        on_denied: OnDenied,
        auth: Auth,
        user_quotas: UserQuotas,
    ) -> None:
        self.stream = stream
        self.user = ""  # the user of the watches; without authentication, there is none
        self.watchers = watches.watchers
        self._on_denied = on_denied
        self._auth = auth
        self._user_quotas = user_quotas
        self._watches = watches
        self._on_closed = on_closed
        self._login = Login(auth, stream)  # remembers the stream's user, even after its token has expired
        # Close the stream if it has more unread bytes than this. The hub's limit covers only events, so control
        # responses to a client that never reads would otherwise pile up.
        self._queued_bytes_max = 4 * watches.hub.limits.stream_bytes_max
        self._pending: list[bytes] = []  # the messages that wait for `_authorize_pending`
        self._pending_bytes = 0
        self._authorizing: asyncio.Task[None] | None = None  # runs while a new watch waits for current permissions

    def received(self, messages: list[bytes]) -> None:
        """Handle the messages in order. A new watch waits first, since this member's permissions may be stale."""
        needs_permissions = self._auth.is_on and any(map(_may_create, messages))
        if self._authorizing is None and not needs_permissions:
            self._handle_all(messages)
            return

        self._pending += messages
        self._pending_bytes += sum(map(sys.getsizeof, messages))
        if self._pending_bytes > HELD_BYTES_MAX:
            self.stream.close(TOO_MANY_REQUESTS)
        elif self._authorizing is None:
            self._authorizing = asyncio.create_task(self._authorize_pending())

    async def _authorize_pending(self) -> None:
        """Wait until this member knows the current permissions, and then handle the pending messages."""
        while self._pending:
            messages = self._pending
            self._pending = []
            self._pending_bytes = 0
            await self._auth.learn_permissions()
            self._handle_all(messages)
        self._authorizing = None

    def _handle_all(self, messages: list[bytes]) -> None:
        for message in messages:
            try:
                request = WatchRequest.FromString(message)
            except DecodeError:
                self.stream.close(MALFORMED_MESSAGE)
                return
            self._handle(request)
        if self.stream.queued_bytes > self._queued_bytes_max:
            self.stream.close(TOO_MANY_REQUESTS)

    def _handle(self, request: WatchRequest) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            create = request.create_request
            cancel_reason = self._refusal(create)
            self._watches.create(create, cancel_reason)  # with a reason, this only reports the refusal
        elif kind == "cancel_request":
            self._watches.cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._watches.progress()

    def _refusal(self, request: WatchCreateRequest) -> str:
        """Return etcd's cancel reason if the user's permissions or quota forbid the watch, and otherwise "".

        From then on, the quota counts the watches of this stream, until `closed`.
        """
        try:
            if self._auth.is_on:
                who = self._auth.identify(self.stream)  # each new watch needs a token that is still valid
                # An empty key stands for the lowest key, which is a zero byte.
                check(self._auth.table.refuse_read(who, request.key or b"\0", request.range_end))
                self.user = self._login.identity().user  # binds the login, by which running watches are checked later
            self._user_quotas.admit_watch(self.user if self._auth.is_on else "", self.stream, self._watches.watchers)
        except KvError as error:
            if error == PERMISSION_DENIED:
                self._on_denied(WATCH, self.stream, WatchRequest(create_request=request).SerializeToString())
            return _cancel_reason(error)
        return ""

    def cancel_unauthorized_watches(self) -> None:
        """After a change of users or roles, cancel the watches whose user may no longer read their keys.

        etcd does not do this.
        """
        if not self._watches.watchers:
            self._login = Login(self._auth, self.stream)  # the stream's next watch authenticates again
            return
        try:
            who = self._login.identity()
        except KvError:
            self._watches.close()
            self.stream.close(LOGGED_OUT)
            return
        for watcher in list(self._watches.watchers.values()):
            refused = self._auth.table.refuse_read(who, watcher.key, watcher.range_end)
            if refused is not None:
                self._watches.cancel(watcher.watch_id, _cancel_reason(refused))

    def drained(self) -> None:
        self._watches.drained()

    def half_closed(self) -> None:
        """Keep sending events, as etcd does, although the client sends no more requests."""

    def closed(self) -> None:
        if self._authorizing is not None:
            self._authorizing.cancel()
        self._user_quotas.forget_watches(self._watches.watchers)
        self._watches.close()
        self._on_closed(self)


def _may_create(message: bytes) -> bool:
    """Whether an encoded WatchRequest may create a watch, judging by its first field."""
    return not message.startswith((_CANCEL_REQUEST_TAG, _PROGRESS_REQUEST_TAG))


def _cancel_reason(error: KvError) -> str:
    """Format an error as Go's gRPC library does."""
    return f"rpc error: code = {error.code.go_name} desc = {error.message}"
