"""Rebuilds the state at a time, a revision or an entry from a shipped log: a base backup, and the parts after it.

No entry is ever skipped. If a base backup cannot be read, an older one is used. If a file that the target needs is
missing or corrupt, the restore fails and names that file.

A *part* is a file of the log entries `first` to `last`. The *heartbeat* is a file in which the cluster regularly noted
its time and last entry, so it shows whether the shipped log is complete.
"""

import shutil
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from itertools import takewhile
from pathlib import Path
from time import time_ns
from typing import Final, final

from kvstore.backup.complete.bucket import DOWNLOADS
from kvstore.backup.complete.catalog import Catalog, Summary, table
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.drivers import is_fault_of_file
from kvstore.backup.complete.timeline import PARTS, Base, Part, chain_after
from kvstore.common.times import shown_ns
from kvstore.mvcc.history.records import Records, last_time
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import EncodedBatch
from kvstore.server.data.restore import RestoreError
from kvstore.server.recovery.new_cluster import Meter, Source
from kvstore.server.recovery.parts import Contents, fingerprint, read_part
from kvstore.server.recovery.replay import entry_time, opened, replay
from kvstore.state.cluster.members import ClusterTable
from kvstore.state.command import encode_batch
from raft.types import INDEX_MAX, Entry

SECOND: Final = 10**9  # in nanoseconds
# A working shipper may be this far behind. So a target time is still accepted if it is at most this long after the end
# of the shipped log.
LOSS_SECONDS: Final = 10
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


def log_source(catalog: Catalog, chosen: Summary, target: Target, keys: Sequence[bytes], meter: Meter) -> Source:
    """Return the restore source that rebuilds the state at `target` from the timeline `chosen`."""

    async def rebuild(folder: Path) -> list[str]:
        notes = []
        others = [timeline for timeline in catalog.timelines if timeline is not chosen]
        if others:
            notes.append(f"other timelines, which --timeline selects:\n{table(others)}")
        newer_files = catalog.files_beyond(chosen)
        if newer_files:
            notes.append(f"{newer_files[-1].name} has writes that are not in the result")

        try:
            return notes + await _rebuild(chosen, target, keys, meter, folder)
        except (RestoreError, BackupError) as error:
            raise RestoreError("; ".join([str(error), *notes])) from error

    return rebuild


async def _rebuild(chosen: Summary, target: Target, keys: Sequence[bytes], meter: Meter, folder: Path) -> list[str]:
    """Rebuild the state from the newest base backup that can be read, and return notes for the operator."""
    base_errors: list[str] = []
    for base in _bases_for(chosen, target):
        rebuilding = _Rebuilding(chosen, base, target, keys, meter)
        try:
            rebuilding.unpack(folder)
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            shutil.rmtree(folder, ignore_errors=True)
            base_errors.append(str(error))
            continue

        try:
            notes = await rebuilding.run(folder)
        except RestoreError as error:
            if not base_errors:
                raise
            raise RestoreError(f"{base_errors[0]}; with an older base backup: {error}") from error
        if base_errors:
            notes.insert(0, f"used an older base backup, because {base_errors[0]}")
        return notes
    raise RestoreError(base_errors[0])


def _bases_for(chosen: Summary, target: Target) -> list[Base]:
    """Return the base backups from before the target, the newest first."""
    location = chosen.timeline.bucket.location
    if not chosen.bases:
        raise RestoreError(f"{location} has no base backup")
    bases = [base for base in reversed(chosen.bases) if target.includes(base)]
    if not bases:
        oldest = chosen.bases[0]
        # Round up to a whole second, so that the time in the message is one that can be restored.
        rounded_up = oldest.time + SECOND - 1
        raise RestoreError(
            f"the oldest state in {location} is that of {shown_ns(rounded_up)} "
            f"(revision {oldest.revision}, entry {oldest.last}); choose a later one"
        )
    return bases


@final
class _Rebuilding:
    """One attempt to reach the target from one base backup. Call `unpack`, and then `run`."""

    def __init__(self, chosen: Summary, base: Base, target: Target, keys: Sequence[bytes], meter: Meter) -> None:
        self._timeline = chosen.timeline
        self._location = chosen.timeline.bucket.location
        self._target = target
        self._keys = keys
        self._meter = meter
        self._has_plain_files = False
        self._is_cut = False  # whether only the first requests of the last entry were applied
        self._heartbeat = chosen.alive
        self._bases = chosen.bases
        self._base = base
        self._parts = chosen.parts
        self._chain = chain_after(base.last, chosen.parts)  # the parts after the base backup, up to the first gap

    def unpack(self, folder: Path) -> None:
        with self._timeline.open_base(self._base, self._keys) as archive:
            self._has_plain_files = not archive.is_encrypted
            self._meter.begin(archive.header.store_bytes + sum([part.data_bytes for part in self._chain]))
            archive.unpack(folder, self._meter.advance)

    async def run(self, folder: Path) -> list[str]:
        """Replay the log on the unpacked store, and return notes for the operator. Raises RestoreError."""
        target = self._target
        async with opened(folder) as store:
            if target.revision is not None:
                is_reached = await self._replay_to_revision(store, target.revision)
            elif target.time is not None:
                is_reached = await self._replay_to_time(store, target.time)
            else:
                await replay(store, self._batches(store, target.before_index))
                is_reached = store.applied_index + 1 == target.before_index
            if is_reached:
                return self._notes(store, is_reached)
            self._check_end(store)
            return self._check_heartbeat(store) + self._notes(store, is_reached)

    # Replay

    async def _replay_to_time(self, store: MvccStore, time: int) -> bool:
        """Apply the entries up to `time`. Returns whether there is a later one."""
        # After a time correction, entry times can be out of order. So find the last part whose time is not after
        # `time`, and apply everything up to its end (`due_index`) without checking the times of single entries.
        due_index = max([part.last for part in self._chain if part.time <= time], default=0)

        def is_due(entry: Entry) -> bool:
            return entry.index <= due_index or entry_time(entry) - read_offset(store) <= time

        def batches() -> Iterator[list[Entry]]:
            for batch in self._batches(store, before=INDEX_MAX):
                yield list(takewhile(is_due, batch))
                # `replay` has applied the yielded entries by now. If they were not the whole batch, the next entry is
                # later than `time`.
                if store.applied_index < batch[-1].index:
                    return

        await replay(store, batches())
        return bool(self._chain) and store.applied_index < self._chain[-1].last

    async def _replay_to_revision(self, store: MvccStore, revision: int) -> bool:
        """Apply everything before the request that created `revision` + 1. Returns whether `revision` was reached."""
        request = await self._find_request(store, revision + 1)
        if request is None:
            await replay(store, self._batches(store, before=INDEX_MAX))
            return store.current_revision == revision
        index, position = request
        self._is_cut = True

        def batches() -> Iterator[list[Entry]]:
            for batch in self._batches(store, before=index + 1):
                yield [_with_first_requests(entry, position) if entry.index == index else entry for entry in batch]

        await replay(store, batches())
        return True

    async def _find_request(self, store: MvccStore, revision: int) -> tuple[int, int] | None:
        """Return the index of the entry that creates `revision`, and the request's position in that entry.

        Only a replay can show these, so the entries are replayed on a copy of the store. Returns None if no shipped
        entry creates the revision.
        """
        copy = store.engine.path.with_name("trial")
        store.engine.freeze(copy)

        def batches(trial: MvccStore) -> Iterator[list[Entry]]:
            for batch in self._batches(trial, before=INDEX_MAX):
                yield batch
                if trial.current_revision >= revision:
                    return

        async with opened(copy) as trial:
            await replay(trial, batches(trial))
            creation = Records(trial).of(revision) if trial.current_revision >= revision else None
        shutil.rmtree(copy)
        if creation is None:
            return None
        record, origin = creation
        return record.index, origin.sub

    def _batches(self, store: MvccStore, before: int) -> Iterator[list[Entry]]:
        """Yield the entries after the base backup and before entry `before`, one part at a time."""
        last_index = self._base.last
        last_fingerprint = ""  # unknown for the base backup
        timeline_name = ClusterTable(store).timeline()
        for part, download in self._downloads():
            if last_index + 1 >= before:
                return
            try:
                contents = download.result()
                _check_continues(
                    self._timeline.bucket.url(part.name), contents, timeline_name, last_index, last_fingerprint
                )
            except BackupError as error:
                advice = (
                    f"`--from {self._location} --before-index {last_index + 1}` restores everything before this part"
                )
                raise RestoreError(f"{error}; {advice}") from error
            if not contents.is_encrypted:
                self._has_plain_files = True
            start = last_index + 1 - part.first  # parts may overlap
            stop = before - part.first
            yield contents.entries[start:stop]
            last_index = part.last
            last_fingerprint = fingerprint(contents.entries[-1])
            self._meter.advance(part.data_bytes)

    def _downloads(self) -> Iterator[tuple[Part, "Future[Contents]"]]:
        """Yield the parts in order, each with its download. Up to DOWNLOADS of them run ahead."""
        ahead: deque[tuple[Part, Future[Contents]]] = deque()
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for part in self._chain:
                ahead.append((part, pool.submit(read_part, self._timeline, part, self._keys)))
                if len(ahead) == DOWNLOADS:
                    yield ahead.popleft()
            yield from ahead

    # The result

    def _check_end(self, store: MvccStore) -> None:
        """Raise RestoreError if the replay stopped because of a gap in the log, or before the target revision."""
        index = store.applied_index
        revision = self._target.revision
        # Any file beyond the replayed entries proves that there is a gap. For each such file, note the last missing
        # index before it and the file's time. The lowest index is where the gap ends.
        gap_ends = [(part.first - 1, part.time) for part in self._parts if part.last > index]
        gap_ends += [(base.last, base.time) for base in self._bases if base.last > index]
        state = f"{shown_ns(last_time(store))} (revision {store.current_revision})"
        if gap_ends:
            last_missing, time = min(gap_ends)
            raise RestoreError(
                f"entries {index + 1} to {last_missing} are missing from {self._timeline.bucket.url(PARTS)}, "
                f"between {state} and {shown_ns(time)}; `--from {self._location} --before-index {index + 1}` "
                "restores everything before them"
            )
        if revision is not None:
            raise RestoreError(f"the log in {self._location} ends at {state}, before revision {revision}")

    def _check_heartbeat(self, store: MvccStore) -> list[str]:
        """Raise RestoreError if the log is not known to reach the target time, or return warnings if it nearly does."""
        heartbeat = self._heartbeat
        time = self._target.time
        lost_entries = self._heartbeat.entry - store.applied_index
        complete_until = last_time(store) if lost_entries > 0 else max(last_time(store), heartbeat.time)
        text = f"the log in {self._location} is complete only up to {shown_ns(complete_until)}"
        if lost_entries > 0:
            text += f", and lacks at least {lost_entries} entries that the cluster had at {shown_ns(heartbeat.time)}"

        if time is None:
            return [WARNING + text] if lost_entries > 0 else []
        if time <= complete_until:
            return []
        # Earlier releases wrote no heartbeat, so their log may end early only because the cluster was idle. Without a
        # heartbeat, the restore therefore only warns.
        if heartbeat.time and time > complete_until + LOSS_SECONDS * SECOND:
            raise RestoreError(f"{text}; `--from {self._location} --at latest` restores that state")
        return [WARNING + text]

    def _notes(self, store: MvccStore, is_reached: bool) -> list[str]:
        target = self._target
        notes = [
            f"kept the base backup of {shown_ns(self._base.time)} and {store.applied_index - self._base.last} entries "
            f"from the log; the last is entry {store.applied_index}, written {shown_ns(last_time(store))}"
        ]
        if not is_reached:
            age = timedelta(seconds=max(time_ns() - last_time(store), 0) // SECOND)
            notes.append(f"the shipped log ends there, {age} ago; writes that had not been shipped yet are missing")
        if target.revision is not None and store.current_revision != target.revision:
            notes.append(f"revision {target.revision} is in the middle of one request, which was left out")
        if self._keys and self._has_plain_files:
            notes.append("some files are not encrypted, so the key could not prove that they are genuine")

        target_flag = f"--at {target.revision}" if self._is_cut else f"--before-index {store.applied_index + 1}"
        return [*notes, f"to restore exactly this state on the other members: --from {self._location} {target_flag}"]


def _check_continues(url: str, contents: Contents, timeline: str, last_index: int, last_fingerprint: str) -> None:
    """Raise BackupError unless the part continues the replayed log, given its last entry's index and fingerprint."""
    if contents.header.timeline != timeline:
        raise BackupError(f"{url} belongs to timeline {contents.header.timeline}, not to {timeline}")
    # If the part overlaps the replayed log, it has the last entry itself. Otherwise its header names that entry.
    position = last_index - contents.entries[0].index
    predecessor = fingerprint(contents.entries[position]) if position >= 0 else contents.header.previous
    if predecessor and last_fingerprint and predecessor != last_fingerprint:
        raise BackupError(f"{url} does not continue the part before it, as if a copy of the cluster had written it")


def _with_first_requests(entry: Entry, count: int) -> Entry:
    """Return the entry with only its first `count` requests."""
    batch = EncodedBatch.FromString(entry.data)
    time = batch.time if count else 0  # an entry without requests has no time
    return Entry(entry.index, entry.term, encode_batch(time, batch.requests[:count]))
