"""Replicates keys and their TTLs to another cluster.

Renewing a TTL causes no watch event, so the mirror polls the source for the TTLs that it has copied. A copied key
always gets a TTL that lasts until the next poll. The copy is normally deleted when the mirror replicates the source's
delete. If the mirror has stopped, the copy expires by its own TTL.

A deadline is the Unix time at which a key expires. Keys are named as in the source, unless a name says otherwise.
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
REFRESH_KEYS: Final = 5000  # TTLs read per poll, round-robin, in addition to those that are about to expire
TTL_SECONDS_MIN: Final = 30.0
DRIFT_SECONDS: Final = 1.0  # a smaller change in the expiry time is treated as latency, not as a renewal

R = TypeVar("R")
# The deadline of each key in the source. It is None if the key has no TTL, and missing if the key has been deleted.
Deadlines = dict[bytes, float | None]


class Change(NamedTuple):
    revision: int
    kv: KeyValue  # as the source has it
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
        self._copied_deadlines: dict[bytes, float] = {}  # expiry times by source key, least recently polled first
        self._revision = 0  # the source's revision up to which changes have been copied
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
                await self._track_copies()
        except errors.PermissionDenied:
            self._warn("the user cannot read the destination, so TTLs that an earlier run copied are not renewed")

    async def _track_copies(self) -> None:
        async for page in pages(self._target, self._target_prefix, revision=0):  # 0 is the latest revision
            deadlines = await read_deadlines(self._target, [kv.key for kv in page])
            for key, deadline in deadlines.items():
                source_key = self._prefix + key.removeprefix(self._target_prefix)
                if deadline:
                    self._copied_deadlines[source_key] = deadline

    async def follow(self, revision: int) -> None:
        """Copy every change, starting at `revision`."""
        self._revision = revision - 1
        async with self._source.watch(self._prefix, prefix=True, start_revision=revision) as watch:
            async for response in watch:
                changes = [
                    Change(event.kv.mod_revision, event.kv, is_put=event.type != "DELETE") for event in response.events
                ]
                await self._replicate(changes)

    async def _replicate(self, changes: list[Change], *, is_first_copy: bool = False) -> None:
        deadlines = await self._source_deadlines([kv.key for _, kv, is_put in changes if is_put])
        for batch in self._split_into_batches(changes, is_first_copy):
            async with self._write_lock:
                await self._write(batch.values, deadlines)
                self._revision = batch.revision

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
            batches[-1].values[key] = value
            batches[-1].size += size
        return batches

    async def _write(self, values: dict[bytes, bytes | None], deadlines: Deadlines) -> None:
        """Write one transaction to the target, and track its TTLs. If the target lacks TTLs, stop copying them."""

        def operation(key: bytes, value: bytes | None) -> txn.AnyRequest:
            if value is None:
                return txn.delete(self._target_key(key))
            # A key that is missing from `deadlines` was already deleted at the source, so its TTL is unknown. Give the
            # copy a short TTL, in case the mirror stops before it replicates the delete.
            ttl = _ttl_of_copy(deadlines[key]) if key in deadlines else TTL_SECONDS_MIN
            return txn.put(self._target_key(key), value, ttl=ttl if self._copies_ttls else None)

        async def send() -> TxnResult:
            try:
                return await self._target.txn(then=[operation(*pair) for pair in values.items()])
            except (errors.Unimplemented, errors.UpgradeRequired):  # the target is etcd, or some members are too old
                if not self._copies_ttls:
                    raise
                self._warn(f"{TTLS_UNSUPPORTED} once the mirror stops")
                self._copies_ttls = False
                return await send()

        await _write_with_retries(send)
        self.total += len(values)
        for key, value in values.items():
            self._track(key, None if value is None else deadlines.get(key))

    async def refresh(self) -> None:
        """Poll the source's TTLs that are about to expire or were polled longest ago, and copy any renewals."""
        urgent_before = time.time() + TTL_SECONDS_MIN
        keys = [key for key, deadline in self._copied_deadlines.items() if deadline < urgent_before]
        keys += islice(
            (key for key, deadline in self._copied_deadlines.items() if deadline >= urgent_before), REFRESH_KEYS
        )
        for start in range(0, len(keys), self._ops_max):
            async with self._write_lock:
                batch = keys[start : start + self._ops_max]
                still_tracked = [key for key in batch if key in self._copied_deadlines]
                await self._renew(still_tracked, urgent_before)

    async def _renew(self, keys: list[bytes], urgent_before: float) -> None:
        """Poll the source's TTLs of these keys, and update the copies whose TTL is stale."""
        deadlines = await self._source_deadlines(keys)
        new_deadlines = {
            key: deadline for key, deadline in deadlines.items() if self._is_stale(key, deadline, urgent_before)
        }
        for key in keys:
            if key in deadlines:
                # An unchanged deadline is tracked again too, so that the key is polled last.
                self._track(key, new_deadlines.get(key, self._copied_deadlines[key]))
            else:  # the source has deleted the key
                self._track(key, None)
        if not new_deadlines:
            return
        result = await _write_with_retries(
            lambda: self._target.txn(
                then=[txn.expire(self._target_key(key), _ttl_of_copy(new_deadlines[key])) for key in new_deadlines]
            )
        )
        for key, renewed in zip(new_deadlines, result.responses, strict=True):
            if isinstance(renewed, ExpireResult) and not renewed.exists:
                await self._revive(key, deadlines)

    def _is_stale(self, key: bytes, deadline: float | None, urgent_before: float) -> bool:
        """Return whether the copy needs a new TTL, because the source's was removed, runs out soon or has changed."""
        if deadline is None or deadline < urgent_before:
            return True
        return abs(deadline - self._copied_deadlines[key]) > DRIFT_SECONDS

    async def _revive(self, key: bytes, deadlines: Deadlines) -> None:
        """Write a key to the target again, after its copy expired during an outage.

        If the source has a newer value, write nothing. The watch will copy that value, so changes stay in order.
        """
        current = await _with_retries("source", lambda: self._source.get(key))
        for kv in current.kvs:
            if kv.mod_revision <= self._revision:
                self._warn("copies expired before their renewal arrived, and are written again", quote(key))
                await self._write({key: kv.value}, deadlines)

    def _track(self, key: bytes, deadline: float | None) -> None:
        """Move the key to the end of the polling order. Without a deadline, stop polling the key."""
        self._copied_deadlines.pop(key, None)
        if deadline and self._copies_ttls:
            self._copied_deadlines[key] = deadline

    async def _source_deadlines(self, keys: Sequence[bytes]) -> Deadlines:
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
