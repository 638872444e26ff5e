"""Replicates the keys under a prefix, with their TTLs, from a source cluster to a destination cluster.

    mirror = Mirror(source, destination, b"config/", b"backup/config/", ops_max=128)
    await mirror.run()

The destination stores the mirror's position with the copies of each revision, so a later run replays exactly the
changes that it lacks. Another task calls `refresh` every REFRESH_SECONDS, because a watch does not report renewed TTLs.

In this module, `key` is always the key of the original. A deadline is the Unix time at which a key expires.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import compress, zip_longest
from typing import Final, NamedTuple

from kvstore.client import Client, errors
from kvstore.client.history import CaughtUp
from kvstore.client.history.missing import ADVICE
from kvstore.client.types import Event, KeyValue
from kvstore.common.reserved import MIRROR_KEYS
from kvstore.kvctl.copying import INTERNAL_SKIPPED, Warnings, in_pages, is_protected, pages, read_deadlines
from kvstore.kvctl.formats import quote, say
from kvstore.kvctl.mirror_requests import Deadlines, Destination, Position, Values, read_source_deadlines, with_retries
from kvstore.kvctl.mirror_ttls import TtlRenewer

TXN_BYTES_MAX: Final = 512 * 1024
REPLAYED_CHANGES: Final = 1000  # how many changes from the history are collected before they are copied
REFRESH_SECONDS: Final = 5.0
# Each refresh reads the TTLs of all keys that are about to expire, and of this many other keys, which take turns.
REFRESH_KEYS: Final = 5000
TTL_SECONDS_MIN: Final = 30.0  # the shortest TTL of a copy, which must not expire between two refreshes


class Change(NamedTuple):
    revision: int
    kv: KeyValue  # the key and the value in the source cluster
    is_put: bool
    previous: KeyValue | None = None  # what the change has replaced; the history omits it

    @classmethod
    def of(cls, event: Event) -> Change:
        return cls(event.kv.mod_revision, event.kv, is_put=event.type != "DELETE", previous=event.prev_kv)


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
        self._uncopied_before = 0  # with --rev, the mirror has not copied the values from before this revision
        self.total = 0  # the number of changes copied

    async def run(self, first_revision: int = 0) -> None:
        """Copy the keys, or go on where an earlier run has stopped, or at `first_revision`. Then copy every change."""
        source = (await self._source.get(self._prefix, prefix=True, count_only=True)).header
        position = await self._destination.read_position(source.cluster_id)
        try:
            if first_revision:
                self._uncopied_before = first_revision
                await self.resume()
            elif position is None:
                first_revision = await self.copy(source.revision) + 1
            elif position.revision > source.revision:
                raise self._destination.cannot_resume(f"the source has gone back behind revision {position.revision}")
            else:
                say(f"Resuming at revision {position.revision}")
                await self._pick_up(position)
                first_revision = position.revision + 1
            await self.follow(first_revision)
        except errors.Unimplemented:  # etcd has no history
            raise self._destination.cannot_resume("the source has compacted changes that it needs") from None
        except errors.RevisionError as error:
            cause = error.message.removesuffix(ADVICE)
            raise self._destination.cannot_resume(f"the source has pruned changes that it needs ({cause})") from None

    async def copy(self, revision: int = 0) -> int:
        """Copy the keys as of a revision, by default the current one, and return that revision."""
        revision = revision or (await self._source.get(self._prefix, prefix=True, count_only=True)).header.revision
        await self._destination.write({}, Deadlines(), Position(revision, is_copying=True))
        async for page in self._pages_at(revision):
            await self._replicate([Change(revision, kv, is_put=True) for kv in page], is_first_copy=True)
        await self._destination.write({}, Deadlines(), Position(revision))
        return revision

    async def _pages_at(self, revision: int) -> AsyncIterator[Sequence[KeyValue]]:
        try:
            async for page in pages(self._source, self._prefix, revision):
                yield page
        except errors.Compacted:
            past = await self._source.state_at(self._prefix, prefix=True, revision=revision)
            async for page in in_pages(past):
                yield page

    async def _pick_up(self, position: Position) -> None:
        if position.is_copying:
            await self.copy(position.revision)
            return
        self._copied_revision = position.revision
        await self.resume()
        # Copies may have expired meanwhile. With a deadline of 0, the next refresh renews them or writes them again.
        if self._destination.stores_ttls and await self._source.find_ttl(self._prefix):
            async for page in pages(self._source, self._prefix, revision=0):
                keys = [kv.key for kv in page if self._is_copied(kv.key)]
                deadlines = await read_source_deadlines(self._source, keys)
                for key in deadlines.by_key:
                    self._renewer.track(key, 0)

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
        while True:
            try:
                return await self._watch()
            except errors.Compacted:
                revision = self._copied_revision
                await self._replay_history()
                if self._copied_revision == revision:
                    raise

    async def _watch(self) -> None:
        start = self._copied_revision + 1
        async with self._source.watch(
            self._prefix, prefix=True, start_revision=start, prev_kv=bool(self._uncopied_before), progress_notify=True
        ) as watch:
            async for response in watch:
                if response.is_progress:  # or the position of a quiet prefix would fall behind the compactions
                    await self._advance(response.header.revision)
                else:
                    await self._replicate(list(map(Change.of, response.events)))

    async def _replay_history(self) -> None:
        changes: list[Change] = []
        history = self._source.follow(self._prefix, prefix=True, from_revision=self._copied_revision + 1)
        async with aclosing(history):
            async for item in history:
                if isinstance(item, CaughtUp):
                    await self._replicate(changes)
                    await self._advance(item.revision)
                    return
                if len(changes) >= REPLAYED_CHANGES and item.revision > changes[-1].revision:
                    await self._replicate(changes)
                    changes = []
                changes.append(Change.of(item.event))

    async def _advance(self, revision: int) -> None:
        if revision > self._copied_revision:
            await self._destination.write({}, Deadlines(), self._position(revision))
            self._copied_revision = revision

    def _position(self, revision: int) -> Position:
        return Position(revision, is_copying=bool(self._uncopied_before))  # a run without --rev will make the copy

    async def refresh(self) -> None:
        """Renew the TTLs of the copies whose originals were renewed or are about to expire."""
        await self._renewer.refresh(other_keys_max=REFRESH_KEYS)

    async def _replicate(self, changes: list[Change], *, is_first_copy: bool = False) -> None:
        if self._uncopied_before:
            changes = await self._without_deletes_of_foreign_keys(changes)
        deadlines = Deadlines()
        if self._destination.stores_ttls:
            put_keys = [change.kv.key for change in changes if change.is_put]
            deadlines = await read_source_deadlines(self._source, put_keys)

        batches = self._split_into_batches(changes, is_first_copy)
        for batch, following in zip_longest(batches, batches[1:]):
            completes_revision = not is_first_copy and (following is None or following.revision > batch.revision)
            position = self._position(batch.revision) if completes_revision else None
            has_room = batch.has_room(b"", 0, self._destination.ops_max)
            async with self._write_lock:
                await self._write(batch.values, deadlines, position if has_room else None)
                self._copied_revision = batch.revision
            if not has_room:
                await self._destination.write({}, deadlines, position)

    async def _without_deletes_of_foreign_keys(self, changes: list[Change]) -> list[Change]:
        written = {change.kv.key for change in changes if change.is_put}

        async def is_kept(change: Change) -> bool:
            return change.kv.key in written or not self._is_copied(change.kv.key) or await self._deletes_a_copy(change)

        kept: list[Change] = []
        for start in range(0, len(changes), self._destination.ops_max):
            group = changes[start : start + self._destination.ops_max]
            kept += compress(group, await asyncio.gather(*map(is_kept, group)))
        return kept

    async def _deletes_a_copy(self, change: Change) -> bool:
        """A key that this run has not written counts as a copy if it has its original's last value."""
        original = change.previous or await with_retries("source", lambda: self._read_previous(change))
        if original and original.mod_revision >= self._uncopied_before:
            return True
        key = self._destination.key_of_copy(change.kv.key)
        stored = await with_retries("destination", lambda: self._destination.client.get(key))
        if original and not original.erased and stored.value == original.value:
            return True
        if stored.kvs:
            self._warn("keys that differ from their deleted originals are no copies, and are not deleted", quote(key))
        return False

    async def _read_previous(self, change: Change) -> KeyValue | None:
        past = [kv async for kv in await self._source.state_at(change.kv.key, revision=change.revision - 1)]
        return past[0] if past else None

    def _is_copied(self, key: bytes) -> bool:
        if is_protected(self._destination.key_of_copy(key), self._prefix, self._destination.prefix):
            self._warn(INTERNAL_SKIPPED, quote(key))
            return False
        return not key.startswith(MIRROR_KEYS)  # a position describes only the cluster that stores it

    def _split_into_batches(self, changes: list[Change], is_first_copy: bool) -> list[_Batch]:
        """Group the changes into transactions, and warn of what cannot be copied faithfully."""
        batches: list[_Batch] = []
        for revision, kv, is_put, _ in changes:
            key = kv.key
            copy_key = self._destination.key_of_copy(key)
            if not self._is_copied(key) or kv.erased:  # only a value that has been replaced can be erased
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

    async def _write(self, values: Values, deadlines: Deadlines, position: Position | None = None) -> None:
        """Write one transaction to the destination, and start or stop renewing the TTLs of its keys."""
        await self._destination.write(values, deadlines, position)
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
