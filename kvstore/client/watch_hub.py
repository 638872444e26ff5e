"""Runs all watches of a client on one stream. If it breaks, the hub recreates each watch on the next member.

    the client sends      create "a"      create "b"                      cancel 1
    the member responds   created, id 0   created, id 1   events for 0    canceled 1

Create responses are matched to their requests by order, because the id in a rejected creation is meaningless.
"""

import asyncio
from collections import deque
from contextlib import aclosing, suppress
from typing import Final, Protocol

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption, requests_from
from kvstore.client.errors import ClientError, Compacted, WatchCanceled, from_status
from kvstore.errors import INVALID_AUTH_TOKEN, Code, KvError
from kvstore.pb import rpc_pb2

EVERY_WATCH: Final = -1  # the watch ID of a progress notification that applies to all watches


class Watcher(Protocol):
    """What the hub needs of a `Watch`."""

    was_permitted: bool  # a member has created the watch, and none has refused it since
    cluster_id: int
    next_revision: int

    @property
    def paused(self) -> bool:
        """Whether the watch's buffer is full. The watch calls `WatchHub.resume` when it has room again."""

    def creation(self) -> rpc_pb2.WatchRequest:
        """Return the request that creates the watch at its first undelivered revision."""

    def received(self, message: rpc_pb2.WatchResponse) -> bool:
        """Buffer a response, and return whether there is room for more."""

    def created(self, header: rpc_pb2.ResponseHeader) -> None: ...
    def failed(self, error: ClientError) -> None: ...
    def close(self) -> None: ...


class _Stream:
    """The state of one stream: its watch ids and unsent requests."""

    def __init__(self) -> None:
        self.outbox: asyncio.Queue[rpc_pb2.WatchRequest] = asyncio.Queue()
        self.creating: deque[Watcher] = deque()  # the watches that await a create response, in request order
        self.by_id: dict[int, Watcher] = {}

    def create(self, watch: Watcher) -> None:
        self.creating.append(watch)
        self.outbox.put_nowait(watch.creation())

    def deliver(self, watch_id: int, message: rpc_pb2.WatchResponse) -> None:
        has_room = self.by_id[watch_id].received(message)
        if not has_room:
            self.cancel(watch_id)

    def cancel(self, watch_id: int) -> None:
        self.by_id.pop(watch_id, None)
        self.outbox.put_nowait(rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=watch_id)))

    def forget(self, watch: Watcher) -> None:
        watch_ids = [watch_id for watch_id, other in self.by_id.items() if other is watch]
        for watch_id in watch_ids:
            self.cancel(watch_id)


class WatchHub:
    """Runs all watches of a client on one stream."""

    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self.dial_timeout = dial_timeout
        self._watches: list[Watcher] = []
        self._stream: _Stream | None = None
        self._task: asyncio.Task[None] | None = None
        self.resumption = Resumption(pool)
        self.stays_open = False  # keep the stream after the last watch, for a program that makes many short ones

    def request_progress(self) -> None:
        # Only kvstore sends heartbeats. Older versions of etcd would respond ahead of events that are still to come.
        if self._stream is not None and self.resumption.silence.has_heartbeats:
            self._stream.outbox.put_nowait(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))

    def add(self, watch: Watcher) -> None:
        self._watches.append(watch)
        if self._stream is not None:
            self._stream.create(watch)
        if self._task is None:
            self.resumption = Resumption(self._pool)
            self._task = asyncio.create_task(self._run(), name="watch stream")
            self._task.add_done_callback(self._report_crash)

    def resume(self, watch: Watcher) -> None:
        if self._stream is not None:
            self._stream.create(watch)

    def remove(self, watch: Watcher) -> None:
        if watch in self._watches:
            self._watches.remove(watch)
        if self._stream is not None:
            self._stream.forget(watch)
        is_needed = self._watches or self.stays_open
        if not is_needed and self._task is not None:
            self._task.cancel()
            self._task = self._stream = None

    async def close(self) -> None:
        task = self._task
        for watch in list(self._watches):
            watch.close()
        if task is not None:
            task.cancel()  # the task may still be running if the server has cancelled the last watch
            with suppress(asyncio.CancelledError):
                await task

    def _report_crash(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail_all(ClientError(f"watch stream: {error}"))

    async def _run(self) -> None:
        permanent_error = await self.resumption.run(self._run_stream, self.dial_timeout)
        self._fail_all(permanent_error)

    async def _run_stream(self, endpoint: Endpoint) -> None:
        """Run all watches on one stream until it ends."""
        stream = self._stream = _Stream()
        for watch in self._watches:
            if not watch.paused:
                stream.create(watch)

        call = endpoint.watch.Watch(requests_from(stream.outbox), metadata=self.resumption.metadata)
        try:
            async with aclosing(self.resumption.messages(call)) as messages:
                async for message in messages:
                    # `_dispatch` raises if the token was refused, so such a message does not count as a success.
                    self._dispatch(stream, message)
                    self.resumption.succeeded()
        finally:
            if self._stream is stream:
                self._stream = None

    def _dispatch(self, stream: _Stream, message: rpc_pb2.WatchResponse) -> None:
        if message.created and stream.creating:
            self._handle_create_response(stream, stream.creating.popleft(), message)
        elif message.watch_id == EVERY_WATCH:
            for watch_id in list(stream.by_id):
                stream.deliver(watch_id, message)
        elif message.watch_id not in stream.by_id:
            return  # the watch has been closed or paused meanwhile
        elif message.canceled:
            self._fail(stream.by_id.pop(message.watch_id), _cancellation_error(message))
        else:
            stream.deliver(message.watch_id, message)

    def _handle_create_response(self, stream: _Stream, watch: Watcher, message: rpc_pb2.WatchResponse) -> None:
        if message.canceled:
            self._raise_if_token_refused(watch, _parse_refusal(message.cancel_reason))
            self._fail(watch, _cancellation_error(message))
        elif watch not in self._watches:  # the program has closed the watch meanwhile
            stream.cancel(message.watch_id)
        elif self._could_skip_events(watch, message.header):
            stream.cancel(message.watch_id)
            # As after a restore that bumps the revision, the program must read its keys again.
            reason = "the watch has reached another cluster, where it could miss events"
            self._fail(watch, Compacted(reason, compact_revision=message.header.revision + 1))
        else:
            stream.by_id[message.watch_id] = watch
            watch.was_permitted = True
            watch.created(message.header)

    def _could_skip_events(self, watch: Watcher, header: rpc_pb2.ResponseHeader) -> bool:
        """Whether the watch has moved to a cluster that cannot be the continuation of its previous one."""
        order = self._pool.order_of_cluster(header.cluster_id)
        if not header.cluster_id or watch.cluster_id in (0, header.cluster_id):
            return False
        has_returned = order < self._pool.order_of_cluster(watch.cluster_id)
        return has_returned or header.revision + 1 < watch.next_revision

    def _raise_if_token_refused(self, watch: Watcher, error: KvError) -> None:
        """Raise if the watch was refused for its token. The hub then logs in, and resumes on a new stream."""
        credentials = self._pool.credentials
        if credentials is None:
            return

        # etcd 3.5.1 reports an expired token as a missing permission.
        if error.code is Code.PERMISSION_DENIED and watch.was_permitted:
            error = INVALID_AUTH_TOKEN
            watch.was_permitted = False  # retry only once: a refusal with the new token is genuine
        if credentials.refused(error):
            raise from_status(error.code, error.message, mutation=False)

    def _fail(self, watch: Watcher, error: ClientError) -> None:
        watch.failed(error)
        if watch in self._watches:
            self._watches.remove(watch)

    def _fail_all(self, error: ClientError) -> None:
        for watch in list(self._watches):
            self._fail(watch, error)
        self._task = None


def _parse_refusal(reason: str) -> KvError:
    """Parse the reason for a rejected watch, such as "rpc error: code = PermissionDenied desc = TEXT"."""
    head, _, text = reason.partition(" desc = ")
    name = head.removeprefix("rpc error: code = ")
    codes = {code.go_name: code for code in Code}
    return KvError(codes.get(name, Code.UNKNOWN), text)


def _cancellation_error(message: rpc_pb2.WatchResponse) -> ClientError:
    if message.compact_revision:
        return Compacted(
            message.cancel_reason or "etcdserver: mvcc: required revision has been compacted",
            compact_revision=message.compact_revision,
        )
    return WatchCanceled(message.cancel_reason or "the server cancelled the watch")
