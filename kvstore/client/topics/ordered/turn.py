"""A turn: the time during which one subscriber holds the lock of an ordered subscription and may move its offset.

Every commit compares the lock key and the offset, so nothing is committed after the turn. A turn ends when the lease
expires, when the cluster deletes the lock key because the subscription was changed or restored, or when a snapshot
in etcd's format has moved the offset back. The subscriber then takes another turn, unless its lease has expired and
another subscriber has taken over.

There are two ways to move the offset:

    await turn.advance(offset, writes)    commits it together with the program's writes
    turn.acks.add(offset)                 returns at once, and commits it in the background
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import final

from kvstore.client import txn
from kvstore.client.calls.endpoints import wait_for_quota
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    RateLimited,
    SessionExpired,
    WatchCanceled,
)
from kvstore.client.recipes import lock_queue
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.failures import count_and_log_failure
from kvstore.client.topics.ordered.ack_sender import AckSender
from kvstore.client.topics.ordered.committer import RETRY_SECONDS, Committer
from kvstore.client.topics.ordered.stored_offset import StoredOffset
from kvstore.client.topics.session import SubscriptionSession
from kvstore.common.queues.offsets import Offset
from kvstore.errors import QUOTA_EXCEEDED
from kvstore.pb.rpc_pb2 import Compare


@final
class Turn:
    """The lock and the offset of an ordered subscription, as one subscriber sees them."""

    def __init__(self, session: SubscriptionSession, tasks: TaskCalls, name: str) -> None:
        self.session = session
        self.start_revision = 0  # the cluster's revision when this subscriber got the lock
        self.is_over = False
        self.is_paused = False  # a user has paused the subscription
        self.error: Exception | None = None  # why the subscriber cannot continue; iteration raises this error
        self.wakeup = asyncio.Event()  # set on lock loss, and on any other event that the subscriber waits for

        self._client = session.client
        self._name = name
        self._stored = StoredOffset(name)
        self._lock = lock_queue.Contender(session, self._stored.key)  # this subscriber's key in the lock's queue
        self._has_lease_expired = False  # the lock was lost because the lease expired
        self._has_next_turn = False  # this same subscriber has gone on to wait for the lock again

        committer = Committer(
            session,
            tasks,
            name,
            self._stored,
            compare_lock_held=self._compare_lock_held,
            reload_offset=self._reload_offset_or_end,
        )
        self.advance = committer.advance  # a forwarding method would cost each commit a call
        self.acks = AckSender(committer.advance, on_error=self.end)

    @property
    def committed_offset(self) -> Offset:
        return self._stored.offset

    # Holding the lock

    async def begin(self) -> None:
        """Wait until this subscriber is the active one, and read the offset."""
        await self.session.run(self._lock.win(f"{socket.gethostname()}:{os.getpid()}"))
        assert self._lock.header is not None
        self.start_revision = self._lock.header.revision
        await self._reload_offset_or_end()

    async def watch_lock(self) -> None:
        """End the turn when the lock is lost or the offset is moved back. Run this in the background."""
        error: ClientError | None = None
        try:
            await self._wait_for_loss()
        except ClientError as failure:
            error = failure
        finally:
            # Closing the client may cancel this task, which then never gets to the last line.
            if self.session.is_client_closed:
                self.end(SessionExpired(CLIENT_CLOSED))
        self.end(error)

    async def _wait_for_loss(self) -> None:
        """Wait until the lock is lost or the offset is moved back."""
        while True:
            revision = await self._confirm_lock_or_end()
            if revision is None:  # the lock is lost
                return
            if await self._has_offset_moved_back():
                return
            # This also returns after the jump of a restore, so even an idle subscriber notices one.
            await self._wait_for_lock_deletion(revision)

    async def _wait_for_lock_deletion(self, revision: int) -> None:
        wait = partial(lock_queue.wait_deleted, self._client, self._lock.key, revision)
        try:
            await self.session.run(self.session.retry(wait))
        except SessionExpired:
            pass  # the next `_confirm_lock_or_end` finds out whether the lock is lost
        except WatchCanceled as refusal:
            if QUOTA_EXCEEDED not in refusal.message:
                raise
            await wait_for_quota(refusal)  # the subscriber's own streams may have used up the quota

    def end(self, error: Exception | None = None) -> None:
        """End the turn, and wake the subscriber. Only the first error is kept."""
        self.is_over = True
        self.acks.stop()
        self.error = self.error or error
        self.wakeup.set()

    async def release_lock(self) -> None:
        """Release the lock, so that a standby subscriber can take over."""
        self.end()
        self.acks.cancel()
        await self._lock.delete()

    async def prepare_next_turn(self) -> None:
        """Prepare to wait for the lock again. Raises SessionExpired if another subscriber has taken over."""
        if self._has_lease_expired:
            await self._raise_if_taken_over()
        self._has_next_turn = True

    # Finding out whether the lock is lost

    async def _confirm_lock_or_end(self) -> int | None:
        """Check that this subscriber holds the lock, and return the revision of that check.

        If the lock is lost, call `end` and return None. Raises SessionExpired if another subscriber has taken over.
        """
        result = await self._retry(partial(self._client.get, self._lock.key))
        has_key = any(kv.create_revision == self._lock.revision for kv in result.kvs)
        if has_key and not self.session.is_lost:
            return result.header.revision
        await self._handle_lock_loss()
        return None

    async def _handle_lock_loss(self) -> None:
        if await self.is_lease_lost():
            self._has_lease_expired = True
            await self._raise_if_taken_over()
        self.end()

    async def is_lease_lost(self) -> bool:
        if self.session.is_lost:
            return True
        lease = await self._retry(partial(self._client.lease_time_to_live, self.session.lease))
        return lease.ttl < 0  # the TTL of a lease that does not exist is -1

    async def _raise_if_taken_over(self) -> None:
        """Raise SessionExpired if another subscriber holds the lock, or has moved the offset.

        If this subscriber's own unconfirmed commit has moved the offset, adopt that offset.
        """
        lock_holder = await self._retry(partial(lock_queue.first, self._client, self._stored.key))
        value = await self._read_offset_key()

        # The next turn may have begun, even during these reads. The holder may then be this same subscriber.
        if self._has_next_turn:
            return
        if lock_holder.kvs and lock_holder.kvs[0].key != self._lock.key:
            raise SessionExpired("the subscriber's lease has expired, and another subscriber has taken over")

        self._stored.update_if_sent(value)  # an own commit whose response was lost is no takeover
        if value != self._stored.value:
            raise SessionExpired(
                "the subscriber's lease has expired, and another subscriber has taken over, "
                "or a seek or a restore has moved the offset"
            )

    # Reading the offset

    async def _read_offset_key(self) -> bytes | None:
        result = await self._retry(partial(self._client.get, self._stored.key))
        return result.value

    async def _reload_offset_or_end(self) -> None:
        """Reload the offset from the cluster. Do not adopt it if the lock is lost, since it may be a successor's."""
        value = await self._read_offset_key()
        offset = self._stored.decode(value)
        holds_lock = await self._confirm_lock_or_end() is not None
        if not holds_lock:
            return
        if offset < self.committed_offset:
            self.end()  # the offset was moved back, so committing the next change would skip those in between
        else:
            self._stored.update(offset, value)

    async def _has_offset_moved_back(self) -> bool:
        committed = self.committed_offset  # copied first, since another commit may advance it during the read
        offset = self._stored.decode(await self._read_offset_key())
        return offset < committed

    # Sending requests

    def _compare_lock_held(self) -> Compare:
        """Return the comparison that lets a transaction succeed only while this subscriber holds the lock."""
        return txn.create_revision(self._lock.key).equals(self._lock.revision)

    async def write(self, operation: txn.Request) -> None:
        """Apply an idempotent write. If the lock is lost, end the turn instead."""
        result = await self._retry(keeping_keys(partial(self._client.txn, [self._compare_lock_held()], [operation])))
        if not result.succeeded:
            await self._confirm_lock_or_end()

    async def _retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call through outages and rate limits. Unlike `Session.retry`, keep retrying if the lease is lost."""
        failures = 0
        while True:
            self.session.raise_if_client_closed()
            try:
                return await call()
            except (*OUTAGE_ERRORS, RateLimited) as error:
                failures = count_and_log_failure(failures, self._name, error)
            await asyncio.sleep(RETRY_SECONDS)
