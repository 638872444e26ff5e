"""Rebuilds the state at a time, a revision or an entry from a shipped log: a base backup, and the parts after it.

No entry is ever skipped. If a base backup cannot be read, an older one is used. If a file that the target needs is
missing or corrupt, the restore fails and names that file.

A *timeline* is one cluster's shipped log, and a `Summary` is the listing of its files. A *base backup* has the whole
state up to the entry `last`, and a *part* is a file of consecutive log entries.

A target up to 10 s beyond the end of the shipped log is restored with a warning, and a later one is refused. The result
has the writes of other timelines only as far as the chosen timeline descends from them.
"""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from time import time_ns
from typing import Final, final

from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.catalog import Catalog, Summary
from kvstore.operations.backup.complete.catalog import table as format_timelines
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.drivers import is_fault_of_file
from kvstore.operations.backup.complete.timeline import Base
from kvstore.operations.recovery.log_end import NS_PER_SECOND, LogEnd
from kvstore.operations.recovery.new_cluster import Meter, Source
from kvstore.operations.recovery.part_reader import PartReader
from kvstore.operations.recovery.partial_replay import Stop, replay_to_index, replay_to_revision, replay_to_time
from kvstore.operations.recovery.replay import open_store
from kvstore.operations.recovery.restore import RestoreError
from kvstore.store.state.mvcc.history.records import last_time
from kvstore.store.state.mvcc.store import MvccStore
from raft.types import INDEX_MAX

WARNING: Final = "Warning: "  # begins a note which says that the result may not be what was asked for


@dataclass(frozen=True, slots=True)
class Target:
    """The point to restore to. Set at most one field; with none set, the latest state is restored."""

    time: int | None = None  # cluster time in nanoseconds
    revision: int | None = None
    before_index: int = INDEX_MAX  # the first log entry to leave out; INDEX_MAX leaves out none

    @property
    def has_index(self) -> bool:
        return self.before_index != INDEX_MAX

    def includes(self, base: Base) -> bool:
        if self.time is not None and base.time > self.time:
            return False
        if self.revision is not None and base.revision > self.revision:
            return False
        return base.last < self.before_index


def log_source(catalog: Catalog, listing: Summary, target: Target, keys: Sequence[bytes], meter: Meter) -> Source:
    """Return the restore source that rebuilds the state at `target` from the timeline of `listing`."""

    async def rebuild(folder: Path) -> list[str]:
        notes = []
        others = [timeline for timeline in catalog.timelines if timeline is not listing]
        if others:
            notes.append(f"other timelines, which --timeline selects:\n{format_timelines(others)}")
        newer_files = catalog.files_beyond(listing)
        if newer_files:
            notes.append(f"{newer_files[-1].name} has writes that are not in the result")

        try:
            return notes + await _rebuild(listing, target, keys, meter, folder)
        except (RestoreError, BackupError) as error:
            raise RestoreError("; ".join([str(error), *notes])) from error

    return rebuild


async def _rebuild(listing: Summary, target: Target, keys: Sequence[bytes], meter: Meter, folder: Path) -> list[str]:
    """Rebuild the state from the newest base backup that can be read, and return notes for the operator."""
    base_errors: list[str] = []
    for base in _bases_for(listing, target):
        attempt = _Attempt(listing, base, target, keys, meter)
        try:
            attempt.unpack(folder)
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            shutil.rmtree(folder, ignore_errors=True)
            base_errors.append(str(error))
            continue

        try:
            notes = await attempt.replay_log(folder)
        except RestoreError as error:
            if not base_errors:
                raise
            raise RestoreError(f"{base_errors[0]}; with an older base backup: {error}") from error
        if base_errors:
            notes.insert(0, f"used an older base backup, because {base_errors[0]}")
        return notes
    raise RestoreError(base_errors[0])


def _bases_for(listing: Summary, target: Target) -> list[Base]:
    """Return the base backups from before the target, the newest first."""
    location = listing.timeline.bucket.location
    if not listing.bases:
        raise RestoreError(f"{location} has no base backup")
    bases = [base for base in reversed(listing.bases) if target.includes(base)]
    if not bases:
        oldest = listing.bases[0]
        # Round up to a whole second, so that the time in the message is one that can be restored.
        rounded_up = oldest.time + NS_PER_SECOND - 1
        raise RestoreError(
            f"the oldest state in {location} is that of {shown_ns(rounded_up)} "
            f"(revision {oldest.revision}, entry {oldest.last}); choose a later one"
        )
    return bases


@final
class _Attempt:
    """One attempt to reach the target from one base backup. Call `unpack`, and then `replay_log`."""

    def __init__(self, listing: Summary, base: Base, target: Target, keys: Sequence[bytes], meter: Meter) -> None:
        self._listing = listing
        self._base = base
        self._target = target
        self._keys = keys
        self._meter = meter
        self._reader = PartReader(listing.timeline, base, listing.parts, keys, meter)
        self._is_base_encrypted = False

    def unpack(self, folder: Path) -> None:
        with self._listing.timeline.open_base(self._base, self._keys) as archive:
            self._is_base_encrypted = archive.is_encrypted
            self._meter.begin(archive.header.store_bytes + sum([part.data_bytes for part in self._reader.parts]))
            archive.unpack(folder, self._meter.advance)

    async def replay_log(self, folder: Path) -> list[str]:
        """Replay the log on the unpacked store, and return notes for the operator. Raises RestoreError."""
        target = self._target
        async with open_store(folder) as store:
            if target.revision is not None:
                stop = await replay_to_revision(store, self._reader, target.revision)
            elif target.time is not None:
                stop = await replay_to_time(store, self._reader, target.time)
            else:
                stop = await replay_to_index(store, self._reader, target.before_index)

            warnings: list[str] = []
            if stop is Stop.END_OF_LOG:
                warnings = LogEnd(self._listing, store).check(target.revision, target.time)
            return [WARNING + text for text in warnings] + self._notes(store, stop)

    def _notes(self, store: MvccStore, stop: Stop) -> list[str]:
        target = self._target
        notes = [
            f"kept the base backup of {shown_ns(self._base.time)} and {store.applied_index - self._base.last} entries "
            f"from the log; the last is entry {store.applied_index}, written {shown_ns(last_time(store))}"
        ]
        if stop is Stop.END_OF_LOG:
            age = timedelta(seconds=max(time_ns() - last_time(store), 0) // NS_PER_SECOND)
            notes.append(f"the shipped log ends there, {age} ago; writes that had not been shipped yet are missing")
        if target.revision is not None and store.current_revision != target.revision:
            notes.append(f"revision {target.revision} is in the middle of one request, which was left out")
        has_unencrypted_files = not self._is_base_encrypted or self._reader.has_read_unencrypted
        if self._keys and has_unencrypted_files:
            notes.append("some files are not encrypted, so the key could not prove that they are genuine")

        if stop is Stop.WITHIN_ENTRY:
            target_flag = f"--at {target.revision}"
        else:
            target_flag = f"--before-index {store.applied_index + 1}"
        location = self._listing.timeline.bucket.location
        return [*notes, f"to restore exactly this state on the other members: --from {location} {target_flag}"]
