"""A turn: the time during which one subscriber holds the lock of an ordered subscription and may move its offset.

Every commit compares the lock key and the offset, so nothing is committed after the turn. A turn ends when the lease
expires, when the cluster deletes the lock key because the subscription was changed, or when a restore has moved the
offset back. The subscriber then takes another turn, unless its lease has expired and another subscriber has taken over.

An offset is a revision and a position in that revision. There are two ways to move it. `advance` commits an offset
together with the program's writes, and waits. `ack` returns at once, and a background task commits the newest offset.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar, final

from kvstore.client import txn
from kvstore.client.calls.endpoints import wait_for_quota
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    NoSpace,
    Overloaded,
    PreconditionFailed,
    RateLimited,
    SessionExpired,
    Unavailable,
    WatchCanceled,
)
from kvstore.client.logs import warn
from kvstore.client.recipes.lock_queue import Contender, first, wait_deleted
from kvstore.client.task_ids import warn_if_reused
from kvstore.client.tasks import Submitted, TaskCalls
from kvstore.client.topics.failures import ALREADY_DONE, count_failure
from kvstore.client.topics.session import SubscriptionSession
from kvstore.common.offsets import Offset, decode_offset, encode_offset, offset_key
from kvstore.errors import QUOTA_EXCEEDED
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

T = TypeVar("T")

RETRY_SECONDS: Final = 0.2
NO_OFFSET: Final[Offset] = (0, 0)


@final
class Turn:
    """The lock and the offset of an ordered subscription, as one subscriber sees them."""

    def __init__(self, session: SubscriptionSession, tasks: TaskCalls, name: str) -> None:
        self.session = session
        self.committed_offset = NO_OFFSET  # the offset that the cluster stores
        self.acked_offset = NO_OFFSET  # the newest acknowledged offset, which may not be stored yet
        self.start_revision = 0  # the cluster's revision when this subscriber got the lock
        self.is_over = False
        self.is_paused = False
        self.error: Exception | None = None  # why the subscriber cannot continue; iteration raises this error
        self.wakeup = asyncio.Event()  # set on lock loss, and on any other event that the subscriber waits for

        self._client = session.client
        self._tasks = tasks
        self._name = name
        self._offset_key = offset_key(name)
        self._lock = Contender(session, self._offset_key)  # this subscriber's key in the queue for the lock
        self._has_lease_expired = False  # the lock was lost because the lease expired
        self._has_next_turn = False  # this same subscriber has gone on to wait for the lock again

        self._stored_value: bytes | None = None  # `committed_offset` as its key holds it; None if there is no key
        # The offset of the last commit that was sent, or None if that commit is known to have failed.
        self._sent_offset: Offset | None = None
        # The offset and the writes of the last `advance`, kept to recognise a repeated call.
        self._last_commit: tuple[Offset, list[txn.Operation]] | None = None
        self._commit_mutex = asyncio.Lock()  # serializes commits, since each one compares the previous offset

        self._unsent_ack: Offset | None = None  # the newest acknowledged offset that still waits to be committed
        self._ack_sender: asyncio.Task[None] | None = None

    # Holding the lock

    async def begin(self) -> None:
        """Wait until this subscriber is the active one, and read the offset."""
        await self._lock.win(f"{socket.gethostname()}:{os.getpid()}")
        assert self._lock.header is not None
        self.start_revision = self._lock.header.revision
        await self._reload_offset()

    async def watch_lock(self) -> None:
        """Return when this subscriber loses the lock or the offset is moved back. Run this in the background."""
        error: ClientError | None = None
        try:
            # Check the lock and the offset whenever `wait_deleted` returns. It also returns after a restore with
            # --mark-compacted, so even an idle subscriber notices such a restore.
            while True:
                revision = await self._confirm_lock_or_end()
                if revision is None or await self._is_rewound():
                    break
                await self._wait_for_lock_deletion(revision)
        except ClientError as failure:
            error = failure
        finally:
            if self.session._is_client_closed:  # closing the client may have cancelled a call of this task
                self.end(SessionExpired(CLIENT_CLOSED))
        self.end(error)

    async def _wait_for_lock_deletion(self, revision: int) -> None:
        wait = partial(wait_deleted, self._client, self._lock.key, revision)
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
        self.error = self.error or error
        self.wakeup.set()

    async def release_lock(self) -> None:
        """Release the lock, so that a standby subscriber can take over."""
        self.end()
        if self._ack_sender is not None:
            self._ack_sender.cancel()
        await self._lock.delete()

    async def prepare_next_turn(self) -> None:
        """Prepare to wait for the lock again. Raises SessionExpired if another subscriber has taken over."""
        if self._has_lease_expired:
            await self._reconcile_after_expiry()
        self._has_next_turn = True

    async def _retry(self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call through outages and rate limits. Unlike `Session.retry`, keep retrying if the lease is lost."""
        failures = 0
        while True:
            self.session._check_client()
            try:
                return await call()
            except (Unavailable, RateLimited) as error:
                failures = count_failure(failures, self._name, error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _confirm_lock_or_end(self) -> int | None:
        """Check that this subscriber holds the lock, and return the revision of that check.

        If the lock is lost, call `end` and return None. Raises SessionExpired if another subscriber has taken over.
        """
        result = await self._retry(partial(self._client.get, self._lock.key))
        has_key = any(kv.create_revision == self._lock.revision for kv in result.kvs)
        if has_key and not self.session.is_lost:
            return result.header.revision
        if await self.is_lease_lost():
            self._has_lease_expired = True
            await self._reconcile_after_expiry()
        self.end()
        return None

    async def is_lease_lost(self) -> bool:
        if self.session.is_lost:
            return True
        lease = await self._retry(partial(self._client.lease_time_to_live, self.session.lease))
        return lease.ttl < 0  # the TTL of a lease that does not exist is -1

    async def _reconcile_after_expiry(self) -> None:
        """Raise SessionExpired if another subscriber holds the lock, or has moved the offset.

        If this subscriber's own unconfirmed commit has moved the offset, adopt that offset.
        """
        lock_holder = await self._retry(partial(first, self._client, self._offset_key))  # the oldest key in the queue
        stored = (await self._retry(partial(self._client.get, self._offset_key))).value
        if self._has_next_turn:
            return  # the lock's holder may be this same subscriber, under a new lease
        if lock_holder.kvs and lock_holder.kvs[0].key != self._lock.key:
            raise SessionExpired("the subscriber's lease has expired, and another subscriber has taken over")

        if self._sent_offset is not None and stored == encode_offset(self._sent_offset):
            self._stored_value = stored
            self.committed_offset = self._sent_offset
        if stored != self._stored_value:
            raise SessionExpired(
                "the subscriber's lease has expired, and another subscriber has taken over, "
                "or a seek or a restore has moved the offset"
            )

    # Reading the offset

    async def _read_offset(self) -> tuple[bytes | None, Offset]:
        stored = (await self._retry(partial(self._client.get, self._offset_key))).value
        offset = NO_OFFSET if stored is None else decode_offset(stored)
        if offset is None:
            raise PreconditionFailed(
                f"the key {self._offset_key.decode()} does not hold an offset; seek the subscription"
            )
        return stored, offset

    async def _reload_offset(self) -> None:
        """Reload the offset from the cluster. Do not adopt it if the lock is lost, since it may be a successor's."""
        stored, offset = await self._read_offset()
        if await self._confirm_lock_or_end() is None:
            return
        if offset < self.committed_offset:
            self.end()  # the offset was moved back, so committing the next change would skip those in between
        else:
            self._stored_value = stored
            self.committed_offset = offset

    async def _is_rewound(self) -> bool:
        committed = self.committed_offset  # copied first, since another commit may advance it during the read
        _, offset = await self._read_offset()
        return offset < committed

    # Writing

    @property
    def _lock_is_held(self) -> Compare:
        """The comparison that lets a transaction succeed only while this subscriber holds the lock."""
        return txn.create_revision(self._lock.key).equals(self._lock.revision)

    async def write(self, operation: txn.Request) -> bool:
        """Apply an idempotent write. Returns False if this subscriber no longer holds the lock."""
        result = await self._retry(partial(self._client.txn, [self._lock_is_held], [operation]))
        if result.succeeded:
            return True
        return await self._confirm_lock_or_end() is not None

    def ack(self, offset: Offset) -> None:
        """Advance the offset in the background. A non-retryable error stops the subscriber."""
        if offset > self.acked_offset:
            self._unsent_ack = offset
            self.acked_offset = offset
        if self._ack_sender is None or self._ack_sender.done():
            self._ack_sender = asyncio.create_task(self._send_acks())

    async def flush_acks(self) -> None:
        """Wait until the acknowledgements so far are committed, or have failed."""
        if self._ack_sender is not None and not self._ack_sender.done():
            await asyncio.wait([self._ack_sender])

    async def _send_acks(self) -> None:
        while self._unsent_ack is not None and not self.is_over:
            offset = self._unsent_ack
            self._unsent_ack = None
            try:
                await self.advance(offset)
            except ClientError as error:
                is_temporary = isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace)
                if not is_temporary:
                    self.end(error)
                    return
                if self._unsent_ack is None:  # a newer acknowledgement would cover this one
                    self._unsent_ack = offset
                await asyncio.sleep(RETRY_SECONDS)

    async def advance(
        self,
        offset: Offset,
        operations: Sequence[txn.AnyRequest] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Commit an offset with the writes. Returns False if a comparison fails or the lock is lost."""
        async with self._commit_mutex:
            writes: list[txn.Operation] = [*operations, *tasks]
            if offset > self.committed_offset:
                self._last_commit = (offset, writes)
            elif writes:
                self._report_dropped_writes(offset, writes)

            failures = 0
            while self.committed_offset < offset:
                self._sent_offset = offset
                try:
                    if not await self._try_commit(offset, operations, compares, tasks):
                        return False
                except RateLimited as error:
                    await asyncio.sleep(error.retry_after)
                except ClientError as error:
                    if not (error.outcome_unknown or isinstance(error, Unavailable)):
                        raise
                    failures = count_failure(failures, self._name, error)
                    await asyncio.sleep(RETRY_SECONDS)
                    await self._reload_offset()  # ends the loop if the commit was applied after all
        return True

    def _report_dropped_writes(self, offset: Offset, writes: list[txn.Operation]) -> None:
        """Report writes that are dropped because their offset is already committed.

        Raises ValueError if a later offset is committed too. Otherwise warns, unless the writes repeat the last commit.
        """
        if offset < self.committed_offset:
            revision, _ = offset
            raise ValueError(f"subscription offset has already advanced past the change at revision {revision}")
        if (offset, writes) != self._last_commit:
            warn(ALREADY_DONE)

    async def _try_commit(
        self, offset: Offset, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Store the offset, unless an earlier request has already done so. Returns whether the offset has moved."""
        offset_before = self.committed_offset
        key = self._offset_key
        value = encode_offset(offset)
        # Require that the stored offset is unchanged. A request that got no response may still arrive after its retry,
        # and must not be applied a second time.
        if self._stored_value is None:
            unchanged = txn.version(key).equals(0)
        else:
            unchanged = txn.value(key).equals(self._stored_value)
        when = [self._lock_is_held, unchanged, *compares]
        then = [txn.put(key, value), *operations]

        if tasks:
            submitted = await self._tasks.submit(tasks, txn.txn(when, then))
            succeeded = submitted.txn is not None and submitted.txn.succeeded
            if not succeeded and submitted.duplicates:
                # Some of the tasks exist already. If an earlier try of this commit created them, the offset has moved.
                # Otherwise they are unrelated duplicates, which must not keep the offset from moving.
                await self._reload_offset()
                if self.committed_offset != offset_before:
                    return True
                succeeded = await self._commit_without_duplicates(when, then, tasks, submitted)
            else:
                warn_if_reused(task for task in tasks if task.id in submitted.duplicates)
        else:
            succeeded = (await self._client.txn(when, then)).succeeded

        if succeeded:
            self._stored_value = value
            self.committed_offset = offset
        else:
            self._sent_offset = None
            await self._reload_offset()  # a comparison also fails if an earlier try has been applied
        return self.committed_offset != offset_before

    async def _commit_without_duplicates(
        self, when: Sequence[Compare], then: Sequence[txn.AnyRequest], tasks: Sequence[Task], submitted: Submitted
    ) -> bool:
        """Commit with `Client.txn`, which skips duplicate tasks instead of failing."""
        # All the tasks exist already. Leave them out, because tasks in `Client.txn` need feature level 4.
        if submitted.repeated:
            result = await self._client.txn(when, then)
            warn_if_reused(task for task in tasks if task.id in submitted.duplicates)
        else:
            result = await self._client.txn(when, [*then, *tasks])
        return result.succeeded
