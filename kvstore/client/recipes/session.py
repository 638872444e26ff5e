"""Sessions: a lease that is kept alive in the background, as in etcd's Go client (client/v3/concurrency).

Locks and elections attach their keys to a session, so that the keys are deleted when their owner disappears.

    async with client.session(ttl=10) as session:
        await client.put("workers/7", "up", lease=session.lease)
        await session.run(serve())  # cancels `serve` if the lease is lost

If the lease was lost, the end of the block raises, unless the program has seen the loss. A loss counts as *seen* once
the session or one of its locks has reported it: by `is_lost`, by `lost`, or by raising `SessionExpired`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

from kvstore.client.calls import with_header
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import CLIENT_CLOSED, ClientError, LeaseNotFound, NotFound, SessionExpired
from kvstore.client.keep_alive import KeepAlive
from kvstore.client.kv import KeysAndLeases
from kvstore.client.lease_hub import lease_time
from kvstore.client.recipes.callers import enclosing_blocks
from kvstore.common.reserved import WORKER_LEASE
from kvstore.pb.rpc_pb2 import LeaseGrantRequest

SESSION_TTL: Final = 60  # seconds, as in etcd
RETRY_SECONDS: Final = 0.1


class SessionLeaseNotFound(SessionExpired, LeaseNotFound):
    """The cluster has reported that a session's lease is gone. Existing programs catch this as `NotFound`."""


class Session:
    """A lease that is kept alive. Entering grants the lease; leaving revokes it, which deletes its keys.

    ttl: the seconds after which the lease expires if this process becomes unreachable.
    outlasts_outages: keep trusting the lease after `ttl` seconds without a response, since a new leader extends all
        leases. Use this only if the cluster itself rejects a stale holder's work, and so not for a lock. The end of
        the block then raises nothing.
    """

    def __init__(self, client: KeysAndLeases, ttl: int = SESSION_TTL, *, outlasts_outages: bool = False) -> None:
        self.client = client
        self.lease = 0  # the lease id, which `put` takes to attach a key to the session
        self._ttl = ttl
        self._granted_ttl = 0
        self._outlasts_outages = outlasts_outages
        self._kept: KeepAlive | None = None  # renews the lease, once the session is entered
        self._stack = AsyncExitStack()
        self._is_open = False
        self._is_loss_seen = False

        # Other modules of the client set these, which are private only to keep them out of the public API.
        self._may_be_brief = False  # it serves one acquisition of a lock, so its first renewal can wait
        self._turns = WeakValueDictionary[bytes, asyncio.Lock]()  # by name, the right to use the session's lock key
        self._releases: dict[bytes, Callable[[], Awaitable[object]]] = {}  # the unfinished releases, by lock key

    async def __aenter__(self) -> Self:
        if self._is_open:
            raise RuntimeError("the session has been entered already; enter it once, and share it within that block")
        self._is_open = True
        self._is_loss_seen = False
        try:
            await self._open()
        except BaseException:
            self._is_open = False
            raise
        return self

    async def _open(self) -> None:
        sent_at = lease_time()
        self.lease = await self._grant()
        keep_alive = self.client.lease_keep_alive(self.lease)
        if self._may_be_brief:
            keep_alive._granted_at = sent_at
            keep_alive.ttl = self._granted_ttl
        keep_alive._expires_locally = not self._outlasts_outages  # give up after a TTL without a response
        try:
            self._kept = await self._stack.enter_async_context(keep_alive)
        except NotFound as error:
            raise SessionLeaseNotFound(error.message) from None
        except BaseException:
            await self._revoke()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        was_lost = await self._close()
        if was_lost and kind is None and not (self._is_loss_seen or self._outlasts_outages):
            reason = self._loss or "its lease is gone"
            raise SessionExpired(f"the session was lost before its block ended; its keys may have expired: {reason}")

    async def _close(self) -> bool:
        """Revoke the lease, and return whether it was lost before."""
        if self._kept is None or not self._is_open:
            return False
        may_have_expired = self._may_have_expired_by_now
        if not self._is_lost and any(turn.locked() for turn in self._turns.values()):
            self._kept.lose(NotFound("the session's block has ended"))  # tells the holders in other threads
        try:
            await self._stack.aclose()
            had_lease = await self._revoke()
        finally:
            self._is_open = False
        return may_have_expired if had_lease is None else not had_lease

    async def _grant(self) -> int:
        if self._outlasts_outages:  # workers and subscribers use such sessions
            return await self._grant_worker_lease()
        lease = await self.client.lease_grant(self._ttl)
        self._granted_ttl = lease.ttl
        return lease.id

    async def _grant_worker_lease(self) -> int:
        """Request a lease that the cluster grants even if the store is full, when workers must still start."""
        header = ("request-id", WORKER_LEASE)  # the cluster recognises such a lease by this reserved request id
        request = LeaseGrantRequest(TTL=self._ttl)
        response = await self.client._calls.mutate(
            lambda e: with_header(e.lease.LeaseGrant, header), request, timeout=None
        )
        return response.ID

    def _clean_up_later(self, delete: Callable[[], Awaitable[object]]) -> None:
        """Delete a key in the background, until the session ends. Its end deletes the key anyway."""

        async def clean_up() -> None:
            with suppress(ClientError):
                await delete()

        self._stack.callback(asyncio.create_task(clean_up()).cancel)

    async def _revoke(self) -> bool | None:
        """Revoke the lease. Return whether it still existed, or None if that is unknown."""
        try:
            await self.client.lease_revoke(self.lease)
        except LeaseNotFound as error:
            return None if error.outcome_unknown else False
        except ClientError:  # the lease expires after its TTL
            return None
        return True

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired."""
        is_lost = self._is_lost
        if is_lost:
            self._see_loss()
        return is_lost

    @property
    def _is_lost(self) -> bool:
        """Like `is_lost`, but this leaves the loss unseen."""
        return self._kept is None or self._kept.is_lost

    @property
    def _may_have_expired_by_now(self) -> bool:
        """Unlike `_is_lost`, this trusts a lease that is not renewed any more for the rest of its TTL."""
        return self._kept is None or self._kept._has_run_out

    def _see_loss(self) -> None:
        """Note that the running code knows of the loss. The holders in other threads and tasks do not."""
        self._is_loss_seen = True
        for block in enclosing_blocks():
            if block._kept is self._kept:
                block._see_loss()

    def _raise_if_lost(self) -> None:
        self._raise_if_client_closed()  # a closed client is the more precise error
        if self._kept is None:
            raise SessionExpired("there is no lease yet; use the session or election in a `with` block")
        if self.is_lost:
            raise SessionExpired(f"the session expired while waiting: {self._loss}")

    @property
    def _loss(self) -> str:
        """Why the lease was lost."""
        return "" if self._kept is None else self._kept._loss

    @property
    def _is_client_closed(self) -> bool:
        return self.client._pool.is_closed

    def _raise_if_client_closed(self) -> None:
        if self._is_client_closed:
            raise SessionExpired(CLIENT_CLOSED)

    async def lost(self) -> None:
        """Wait until `is_lost` is True. Leaving the block does not end the wait."""
        if self._kept is not None:
            await self._kept.lost()
            self._see_loss()

    async def run[T](self, work: Awaitable[T]) -> T:
        """Return the result of `work`, or cancel it and raise `SessionExpired` as soon as the session is lost."""
        task = asyncio.ensure_future(work)
        lost = asyncio.ensure_future(self._wait_until_lost())
        try:
            await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
            if task.cancelled():
                self._raise_if_client_closed()  # closing the client may be what has cancelled the work
            if task.done():
                return task.result()

            # The work is still running, so the session was lost first.
            self._raise_if_client_closed()  # a closed client is the more precise error
            self._see_loss()
            raise SessionExpired(f"the session expired while waiting: {self._loss}")
        finally:
            task.cancel()
            lost.cancel()

    async def _wait_until_lost(self) -> None:
        """Wait like `lost`, but leave the loss unseen: if the work finishes at the same time, `run` does not raise."""
        if self._kept is not None:
            await self._kept.lost()

    async def retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry an idempotent call until a member responds. Raises `SessionExpired` if the session is lost first.

        Each try is a new call with a new idempotency key, so a write must be harmless to apply twice.
        """
        try:
            return await self._retry(call)
        except SessionExpired:
            self._see_loss()
            raise

    async def _retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Like `retry`, but this leaves a loss unseen."""
        while True:
            try:
                return await call()
            except OUTAGE_ERRORS:
                if self._is_lost or self._is_client_closed:
                    raise SessionExpired("the session expired while the cluster was unreachable") from None
            await asyncio.sleep(RETRY_SECONDS)
