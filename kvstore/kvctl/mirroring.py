"""Replicates keys and their TTLs from a source cluster to a target cluster.

A watch delivers the puts and deletes. Renewing a TTL causes no watch event, so the mirror also polls the source for the
deadline of each key that has a TTL. A deadline is the Unix time at which a key expires.

A copy must not expire between two polls, so its TTL is at least TTL_SECONDS_MIN. For example, a key with 3 seconds left
is copied with 30. If a client renews the original, the next poll renews the copy. If the original expires, the watch
delivers a delete. The copy's own TTL takes effect only when the mirror has stopped or cannot reach a cluster.

A copy may have another prefix than its original. In this module, `key` is always the key of the original.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple, TypeVar

from kvstore.client import Client, errors, txn
from kvstore.client.types import ExpireResult, KeyValue, TxnResult
from kvstore.kvctl.copying import INTERNAL_SKIPPED, TTLS_UNSUPPORTED, Warnings, is_protected, pages, read_deadlines
from kvstore.kvctl.failures import explain
from kvstore.kvctl.formats import quote

TXN_BYTES_MAX: Final = 512 * 1024
RETRY_SECONDS: Final = 1.0
REFRESH_SECONDS: Final = 5.0
# Each poll reads the TTLs of all keys that are about to expire, and of this many other keys, which take turns.
REFRESH_KEYS: Final = 5000
TTL_SECONDS_MIN: Final = 30.0
DRIFT_SECONDS: Final = 1.0  # a smaller change in the expiry time is treated as latency, not as a renewal

R = TypeVar("R")
# The deadline of each key in the source. It is None if the key has no TTL, and missing if the key has been deleted.
Deadlines = dict[bytes, float | None]


class Change(NamedTuple):
    revision: int
    kv: KeyValue  # the key and the value in the source cluster
    is_put: bool


@dataclass(slots=True)
class _Batch:
    """Changes of one revision that are written in one transaction."""

    revision: int
    values: dict[bytes, bytes | None] = field(default_factory=dict)  # by source key; None deletes the key
    size: int = 0

    def has_room(self, key: bytes, size: int, ops_max: int) -> bool:
        if key in self.values:  # a transaction can change a key only once
            return False
        return len(self.values) < ops_max and self.size + size <= TXN_BYTES_MAX

    def add(self, key: bytes, value: bytes | None, size: int) -> None:
        self.values[key] = value
        self.size += size


class _PollQueue:
    """The keys whose TTL is polled, least recently polled first, each with the deadline that was last copied."""

    def __init__(self) -> None:
        self._deadlines: dict[bytes, float] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._deadlines

    def copied_deadline(self, key: bytes) -> float:
        return self._deadlines[key]

    def move_to_end(self, key: bytes, deadline: float) -> None:
        """Make the key the last to be polled, whether or not it is in the queue already."""
        self.discard(key)
        self._deadlines[key] = deadline

    def discard(self, key: bytes) -> None:
        self._deadlines.pop(key, None)

    def keys_to_poll(self, urgent_before: float) -> list[bytes]:
        """Return all keys that expire before `urgent_before`, and the first REFRESH_KEYS of the others."""
        urgent = [key for key, deadline in self._deadlines.items() if deadline < urgent_before]
        others = (key for key, deadline in self._deadlines.items() if deadline >= urgent_before)
        return [*urgent, *islice(others, REFRESH_KEYS)]


class Mirror:
    """Copies changes from the source cluster to the target.

    Changes are written strictly in order, so retrying a write is safe.
    """

    def __init__(
        self, source: Client, target: Client, prefix: bytes, target_prefix: bytes, ops_max: int, ttls: bool = True
    ) -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self._target_prefix = target_prefix
        self._ops_max = ops_max
        self._copies_ttls = ttls
        self._poll_queue = _PollQueue()
        self._copied_revision = 0  # the source's revision up to which changes have been copied
        self._write_lock = asyncio.Lock()  # keeps renewals from interleaving with replicated changes
        self._warn = Warnings()
        self.total = 0  # the number of changes copied

    async def copy(self) -> int:
        """Copy all current keys, and return the revision at which they were read."""
        revision = (await self._source.get(self._prefix, prefix=True, count_only=True)).header.revision
        async for page in pages(self._source, self._prefix, revision):
            await self._replicate([Change(revision, kv, is_put=True) for kv in page], is_first_copy=True)
        return revision

    async def resume(self) -> None:
        """Find the TTLs that an earlier run has copied, so that this run keeps renewing them."""
        if not self._copies_ttls:
            return
        try:
            if await _with_retries("destination", lambda: self._target.find_ttl(self._target_prefix)):
                await self._queue_existing_copies()
        except errors.PermissionDenied:
            self._warn("the user cannot read the destination, so TTLs that an earlier run copied are not renewed")

    async def _queue_existing_copies(self) -> None:
        async for page in pages(self._target, self._target_prefix, revision=0):  # 0 is the latest revision
            deadlines = await read_deadlines(self._target, [kv.key for kv in page])
            for target_key, deadline in deadlines.items():
                key = self._prefix + target_key.removeprefix(self._target_prefix)
                if deadline is not None:
                    self._poll_queue.move_to_end(key, deadline)

    async def follow(self, revision: int) -> None:
        """Copy every change, starting at `revision`."""
        self._copied_revision = revision - 1
        async with self._source.watch(self._prefix, prefix=True, start_revision=revision) as watch:
            async for response in watch:
                changes = [
                    Change(event.kv.mod_revision, event.kv, is_put=event.type != "DELETE") for event in response.events
                ]
                await self._replicate(changes)

    async def _replicate(self, changes: list[Change], *, is_first_copy: bool = False) -> None:
        deadlines = await self._read_source_deadlines([kv.key for _, kv, is_put in changes if is_put])
        for batch in self._split_into_batches(changes, is_first_copy):
            async with self._write_lock:
                await self._write(batch.values, deadlines)
                self._copied_revision = batch.revision

    def _split_into_batches(self, changes: list[Change], is_first_copy: bool) -> list[_Batch]:
        """Group the changes into transactions, and warn of what cannot be copied faithfully."""
        batches: list[_Batch] = []
        for revision, kv, is_put in changes:
            key = kv.key
            if is_protected(self._target_key(key), self._prefix, self._target_prefix):
                self._warn(INTERNAL_SKIPPED, quote(key))
                continue
            if kv.lease:
                self._warn("keys are copied without their lease, and will not expire once the mirror stops", quote(key))

            value = kv.value if is_put else None
            size = len(self._target_key(key)) + len(value or b"")
            if not batches or batches[-1].revision != revision:
                batches.append(_Batch(revision))
            elif not batches[-1].has_room(key, size, self._ops_max):
                if not is_first_copy:
                    self._warn("a revision does not fit one transaction, so it is not copied atomically", quote(key))
                batches.append(_Batch(revision))
            batches[-1].add(key, value, size)
        return batches

    async def _write(self, values: dict[bytes, bytes | None], deadlines: Deadlines) -> None:
        """Write one transaction to the target, and start or stop polling the TTLs of its keys."""
        await _write_with_retries(lambda: self._send_txn(values, deadlines))
        self.total += len(values)
        for key, value in values.items():
            if value is None:
                self._poll_queue.discard(key)
            else:
                self._schedule_poll(key, deadlines.get(key))

    async def _send_txn(self, values: dict[bytes, bytes | None], deadlines: Deadlines) -> TxnResult:
        """Send the transaction. If the target does not support TTLs, stop copying them, and send it again."""
        operations = [self._operation(key, value, deadlines) for key, value in values.items()]
        try:
            return await self._target.txn(then=operations)
        except (errors.Unimplemented, errors.UpgradeRequired):  # the target is etcd, or some members are too old
            if not self._copies_ttls:
                raise
            self._warn(f"{TTLS_UNSUPPORTED} once the mirror stops")
            self._copies_ttls = False
            return await self._send_txn(values, deadlines)

    def _operation(self, key: bytes, value: bytes | None, deadlines: Deadlines) -> txn.AnyRequest:
        target_key = self._target_key(key)
        if value is None:
            return txn.delete(target_key)
        if not self._copies_ttls:
            return txn.put(target_key, value)
        if key not in deadlines:
            # The source has already deleted the key, so its TTL is unknown. Give the copy a short TTL, in case the
            # mirror stops before it replicates the delete.
            return txn.put(target_key, value, ttl=TTL_SECONDS_MIN)
        return txn.put(target_key, value, ttl=_ttl_of_copy(deadlines[key]))

    async def refresh(self) -> None:
        """Poll the source's TTLs that are about to expire or were polled longest ago, and copy any renewals."""
        urgent_before = time.time() + TTL_SECONDS_MIN
        keys = self._poll_queue.keys_to_poll(urgent_before)
        for start in range(0, len(keys), self._ops_max):
            async with self._write_lock:
                batch = keys[start : start + self._ops_max]
                still_queued = [key for key in batch if key in self._poll_queue]  # the watch may have removed some
                await self._poll_and_renew(still_queued, urgent_before)

    async def _poll_and_renew(self, keys: list[bytes], urgent_before: float) -> None:
        """Read the source's deadlines of these keys, and renew the copies that need it."""
        deadlines = await self._read_source_deadlines(keys)
        renewals: Deadlines = {}
        for key in keys:
            if key not in deadlines:  # the source has deleted the key
                self._poll_queue.discard(key)
            elif self._needs_renewal(key, deadlines[key], urgent_before):
                renewals[key] = deadlines[key]
                self._schedule_poll(key, deadlines[key])
            else:
                self._schedule_poll(key, self._poll_queue.copied_deadline(key))
        if not renewals:
            return

        result = await _write_with_retries(lambda: self._send_renewals(renewals))
        for key, response in zip(renewals, result.responses, strict=True):
            if isinstance(response, ExpireResult) and not response.exists:
                await self._rewrite_expired_copy(key, deadlines)

    async def _send_renewals(self, renewals: Deadlines) -> TxnResult:
        operations = [txn.expire(self._target_key(key), _ttl_of_copy(deadline)) for key, deadline in renewals.items()]
        return await self._target.txn(then=operations)

    def _needs_renewal(self, key: bytes, deadline: float | None, urgent_before: float) -> bool:
        """Return whether the copy needs a new TTL, because the original's TTL was removed, ends soon or has changed."""
        if deadline is None or deadline < urgent_before:
            return True
        return abs(deadline - self._poll_queue.copied_deadline(key)) > DRIFT_SECONDS

    async def _rewrite_expired_copy(self, key: bytes, deadlines: Deadlines) -> None:
        """Write a key to the target again, after its copy expired during an outage.

        If the source has a newer value, write nothing. The watch will copy that value, so changes stay in order.
        """
        current = await _with_retries("source", lambda: self._source.get(key))
        for kv in current.kvs:
            if kv.mod_revision <= self._copied_revision:
                self._warn("copies expired before their renewal arrived, and are written again", quote(key))
                await self._write({key: kv.value}, deadlines)

    def _schedule_poll(self, key: bytes, deadline: float | None) -> None:
        """Move the key to the end of the poll queue, or remove it from the queue if its copy has no TTL."""
        if deadline is not None and self._copies_ttls:
            self._poll_queue.move_to_end(key, deadline)
        else:
            self._poll_queue.discard(key)

    async def _read_source_deadlines(self, keys: Sequence[bytes]) -> Deadlines:
        if not self._copies_ttls:
            return {}
        return await _with_retries("source", lambda: read_deadlines(self._source, keys))

    def _target_key(self, key: bytes) -> bytes:
        return self._target_prefix + key.removeprefix(self._prefix)


def _ttl_of_copy(deadline: float | None) -> float | None:
    if deadline is None:
        return None
    return max(deadline - time.time(), TTL_SECONDS_MIN)


async def _write_with_retries(call: Callable[[], Awaitable[TxnResult]]) -> TxnResult:
    try:
        return await _with_retries("destination", call)
    except errors.ClientError as error:
        raise explain(error, f"the destination refused a write: {error.message}") from None


async def _with_retries(cluster: str, call: Callable[[], Awaitable[R]]) -> R:
    """Retry a call until the cluster responds. The first failure is reported on stderr."""
    reported = False
    while True:
        try:
            return await call()
        except (errors.Unavailable, errors.Overloaded) as error:
            if isinstance(error, errors.NoSpace):
                raise
            if not reported:
                print(f"the {cluster} cluster is unavailable, retrying: {error}", file=sys.stderr)
                reported = True
        await asyncio.sleep(RETRY_SECONDS)
