"""Replicates the keys under a prefix, with their TTLs, from a source cluster to a destination cluster.

    mirror = Mirror(source, destination, b"config/", b"backup/config/", ops_max=128)
    revision = await mirror.copy()
    await mirror.follow(revision + 1)

To continue an earlier run, call `resume` instead of `copy`. Meanwhile, another task calls `refresh` every
REFRESH_SECONDS, because a watch does not report renewed TTLs.

In this module, `key` is always the key of the original. A deadline is the Unix time at which a key expires.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.client import Client, errors
from kvstore.client.types import KeyValue
from kvstore.kvctl.copying import INTERNAL_SKIPPED, Warnings, is_protected, pages, read_deadlines
from kvstore.kvctl.formats import quote
from kvstore.kvctl.mirror_requests import Deadlines, Destination, Values, read_source_deadlines, with_retries
from kvstore.kvctl.mirror_ttls import TtlRenewer

TXN_BYTES_MAX: Final = 512 * 1024
REFRESH_SECONDS: Final = 5.0
# Each refresh reads the TTLs of all keys that are about to expire, and of this many other keys, which take turns.
REFRESH_KEYS: Final = 5000
TTL_SECONDS_MIN: Final = 30.0  # the shortest TTL of a copy, which must not expire between two refreshes


class Change(NamedTuple):
    revision: int
    kv: KeyValue  # the key and the value in the source cluster
    is_put: bool


@dataclass(slots=True)
class _Batch:
    """Changes of one revision that are written in one transaction."""

    revision: int
    values: Values = field(default_factory=dict)  # by source key; None deletes the key
    size: int = 0

    def has_room(self, key: bytes, size: int, ops_max: int) -> bool:
        if key in self.values:  # a transaction can change a key only once
            return False
        return len(self.values) < ops_max and self.size + size <= TXN_BYTES_MAX

    def add(self, key: bytes, value: bytes | None, size: int) -> None:
        self.values[key] = value
        self.size += size


class Mirror:
    """Copies changes to the destination. They are written strictly in order, so retrying a write is safe."""

    def __init__(
        self,
        source: Client,
        destination: Client,
        prefix: bytes,
        destination_prefix: bytes,
        ops_max: int,
        ttls: bool = True,
    ) -> None:
        self._source = source
        self._prefix = prefix
        self._warn = Warnings()  # prints each warning only once
        self._destination = Destination(
            destination,
            source_prefix=prefix,
            prefix=destination_prefix,
            ops_max=ops_max,
            stores_ttls=ttls,
            ttl_seconds_min=TTL_SECONDS_MIN,
            warn=self._warn,
        )
        self._write_lock = asyncio.Lock()  # keeps renewals from interleaving with replicated changes
        self._renewer = TtlRenewer(source, self._destination, self._write_lock, self._rewrite_expired_copy)
        self._copied_revision = 0  # the source's revision up to which changes have been copied
        self.total = 0  # the number of changes copied

    async def copy(self) -> int:
        """Copy all current keys, and return the revision at which they were read."""
        revision = (await self._source.get(self._prefix, prefix=True, count_only=True)).header.revision
        async for page in pages(self._source, self._prefix, revision):
            await self._replicate([Change(revision, kv, is_put=True) for kv in page], is_first_copy=True)
        return revision

    async def resume(self) -> None:
        """Find the TTLs that an earlier run has copied, so that this run keeps renewing them."""
        destination = self._destination
        if not destination.stores_ttls:
            return
        try:
            if await with_retries("destination", lambda: destination.client.find_ttl(destination.prefix)):
                await self._track_existing_copies()
        except errors.PermissionDenied:
            self._warn("the user cannot read the destination, so TTLs that an earlier run copied are not renewed")

    async def _track_existing_copies(self) -> None:
        destination = self._destination
        async for page in pages(destination.client, destination.prefix, revision=0):  # 0 is the latest revision
            deadlines = await read_deadlines(destination.client, [kv.key for kv in page])
            for copy_key, deadline in deadlines.items():
                self._renewer.track(destination.key_of_original(copy_key), deadline)

    async def follow(self, revision: int) -> None:
        """Copy every change, starting at `revision`."""
        self._copied_revision = revision - 1
        async with self._source.watch(self._prefix, prefix=True, start_revision=revision) as watch:
            async for response in watch:
                changes = [
                    Change(event.kv.mod_revision, event.kv, is_put=event.type != "DELETE") for event in response.events
                ]
                await self._replicate(changes)

    async def refresh(self) -> None:
        """Renew the TTLs of the copies whose originals were renewed or are about to expire."""
        await self._renewer.refresh(other_keys_max=REFRESH_KEYS)

    async def _replicate(self, changes: list[Change], *, is_first_copy: bool = False) -> None:
        deadlines = Deadlines()
        if self._destination.stores_ttls:
            put_keys = [kv.key for _, kv, is_put in changes if is_put]
            deadlines = await read_source_deadlines(self._source, put_keys)

        for batch in self._split_into_batches(changes, is_first_copy):
            async with self._write_lock:
                await self._write(batch.values, deadlines)
                self._copied_revision = batch.revision

    def _split_into_batches(self, changes: list[Change], is_first_copy: bool) -> list[_Batch]:
        """Group the changes into transactions, and warn of what cannot be copied faithfully."""
        batches: list[_Batch] = []
        for revision, kv, is_put in changes:
            key = kv.key
            copy_key = self._destination.key_of_copy(key)
            if is_protected(copy_key, self._prefix, self._destination.prefix):  # a topic's message, or an offset
                self._warn(INTERNAL_SKIPPED, quote(key))
                continue
            if kv.lease:
                self._warn("keys are copied without their lease, and will not expire once the mirror stops", quote(key))

            value = kv.value if is_put else None
            size = len(copy_key) + len(value or b"")
            if not batches or batches[-1].revision != revision:
                batches.append(_Batch(revision))
            elif not batches[-1].has_room(key, size, self._destination.ops_max):
                if not is_first_copy:
                    self._warn("a revision does not fit one transaction, so it is not copied atomically", quote(key))
                batches.append(_Batch(revision))
            batches[-1].add(key, value, size)
        return batches

    async def _write(self, values: Values, deadlines: Deadlines) -> None:
        """Write one transaction to the destination, and start or stop renewing the TTLs of its keys."""
        await self._destination.write(values, deadlines)
        self.total += len(values)
        for key, value in values.items():
            if value is None:
                self._renewer.forget(key)
            else:
                self._renewer.track(key, deadlines.by_key.get(key))

    async def _rewrite_expired_copy(self, key: bytes, deadlines: Deadlines) -> None:
        """Write a key to the destination again, after its copy expired during an outage.

        If the source has a newer value, write nothing. The watch will copy that value, so changes stay in order.
        """
        current = await with_retries("source", lambda: self._source.get(key))
        for kv in current.kvs:
            if kv.mod_revision <= self._copied_revision:
                self._warn("copies expired before their renewal arrived, and are written again", quote(key))
                await self._write({key: kv.value}, deadlines)
