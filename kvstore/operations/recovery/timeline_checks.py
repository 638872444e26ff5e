"""Checks that the files of a shipped log still exist, can be read, and come from this cluster.

A *timeline* is one cluster's shipped log: *base backups* of the whole state, and *parts*, which are files of log
entries. A file's `last` is the index of its last entry. The `Coverage` knows which files exist. An entry's
*fingerprint*, its term and time, tells it from the entry that a clone of the cluster has at the same index.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.operations.backup.complete.codec import BackupError, KeyNeeded, missing_key
from kvstore.operations.backup.complete.drivers import Forbidden, is_fault_of_file
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline, body_of
from kvstore.operations.recovery.base_writer import BaseWriter
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.encryption_keys import EncryptionKeys
from kvstore.operations.recovery.parts import applied_entries, fingerprint
from kvstore.store.replica import Replica
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)


class Diverged(Exception):
    """The shipped log has entries that this cluster lacks, for example because its disks were rolled back."""


class _ReadableBase(NamedTuple):
    encryption_key: bytes | None  # None if the backup is not encrypted


@final
class TimelineChecker:
    """All checks may raise BackupError, KvError and OSError."""

    def __init__(
        self,
        replica: Replica,
        storage: LogStorage,
        coverage: Coverage,
        bases: BaseWriter,
        encryption_keys: EncryptionKeys,
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._storage = storage
        self._coverage = coverage
        self._timeline = coverage.timeline
        self._bases = bases
        self._encryption_keys = encryption_keys
        self._trusted_parts: set[Part] = set()  # these need no check for coming from a clone

    def trust(self, part: Part) -> None:
        self._trusted_parts.add(part)

    def trust_listed_parts(self) -> None:
        self._trusted_parts = set(self._coverage.chain.parts)

    async def check_listing(self) -> None:
        """List the timeline's files again, since some may have vanished. Raises Diverged."""
        coverage = self._coverage
        restorable_before = coverage.chain.restorable_index
        await coverage.list_all()
        if coverage.chain.restorable_index < restorable_before:
            log.warning(
                "shipped files are gone or corrupt, so a new base backup is taken",
                index=coverage.chain.restorable_index,
            )
        if coverage.chain.last_index > self._store.applied_index:
            await self._replica.linearizable()  # this member may merely be behind
            if coverage.chain.last_index > self._store.applied_index:
                raise Diverged

    async def check_for_clone(self) -> None:
        """Compare the newest parts that this member has not written with its own log. Raises Diverged.

        A cloned machine ships to the same timeline. If the clone is behind this cluster, the indexes of its parts look
        plausible, and only a comparison of the entries can detect it.
        """
        unknown_parts = sorted(set(self._coverage.chain.parts) - self._trusted_parts)
        with suppress(Forbidden):
            # Check two parts, because the newest may be this member's own, whose upload has not returned yet.
            for part in unknown_parts[-2:]:
                await self._verify_last_entry(part, decryption_keys=(), with_body=False)
        self._trusted_parts.update(unknown_parts)
        self._forget_unlisted_parts()

    def _forget_unlisted_parts(self) -> None:
        self._trusted_parts.intersection_update(self._coverage.chain.parts)

    async def check_part(self, part: Part, decryption_keys: Sequence[bytes]) -> str | None:
        """Read a part, and return the fingerprint of its last entry, or None if it is unusable. Raises Diverged."""
        # If the part ends before the base backup, read only its header. Restoring the latest state does not need such a
        # part, and it may be encrypted with an earlier key.
        base = self._coverage.chain.base
        is_needed = base is None or part.last > base.last
        return await self._verify_last_entry(part, decryption_keys, with_body=is_needed)

    async def check_base(self, decryption_keys: Sequence[bytes]) -> None:
        """Request a new base backup unless the newest one is readable and has the current encryption key."""
        while (base := self._coverage.chain.base) is not None:
            readable = await self._read_or_discard(base, partial(_open_base, self._timeline, base, decryption_keys))
            if readable is None:
                self._bases.request()
                continue  # the chain now has the next older base backup

            if readable.encryption_key != self._encryption_keys.newest:
                self._bases.request()
            return

    async def _verify_last_entry(self, part: Part, decryption_keys: Sequence[bytes], *, with_body: bool) -> str | None:
        """Raise Diverged if a part's last entry differs from the one in this member's log.

        Returns the fingerprint of that entry, or None if the part is unusable.
        """
        shipped_fingerprint = await self._read_or_discard(
            part, partial(_last_fingerprint, self._timeline, part, decryption_keys, with_body)
        )
        own_entries = applied_entries(self._storage, self._store, part.last, part.last)
        if shipped_fingerprint and own_entries and fingerprint(own_entries[0]) != shipped_fingerprint:
            raise Diverged
        return shipped_fingerprint

    async def _read_or_discard[T](self, file: Base | Part, read: Callable[[], T]) -> T | None:
        """Return the result of `read`. If the file is unusable, treat it as missing from now on and return None."""
        try:
            return await in_daemon_thread(read)
        # Fail if the encryption key is missing. Treating the file as lost would trigger a new base backup, which would
        # be uploaded unencrypted.
        except KeyNeeded as error:
            raise missing_key(self._timeline.bucket.location) from error
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            log.warning("a file of the shipped log is unusable", reason=str(error))
        self._coverage.unreadable.add(file.name)
        await self._coverage.list_all()
        return None


def _last_fingerprint(timeline: Timeline, part: Part, decryption_keys: Sequence[bytes], with_body: bool) -> str:
    with timeline.open_part(part, decryption_keys) as (header, decoder):
        if with_body:
            body_of(part, decoder)  # read only to verify it
        return header.last  # a header names its last entry by fingerprint


def _open_base(timeline: Timeline, base: Base, decryption_keys: Sequence[bytes]) -> _ReadableBase:
    with timeline.open_base(base, decryption_keys) as archive:
        next(archive.decoder.pieces(), None)  # decoding the first piece shows that the key fits
        return _ReadableBase(archive.decoder.key or None)
