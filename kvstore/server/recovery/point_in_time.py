"""Takes the state at a time, a revision or an entry from a shipped log: a base backup, and the parts after it.

No entry is ever skipped. If a file that the target needs is missing or corrupt, the restore fails and names it.
"""

import shutil
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Final, final

from kvstore.backup.archive import Archive
from kvstore.backup.bucket import Bucket
from kvstore.backup.codec import BackupError
from kvstore.common.times import shown_ns
from kvstore.mvcc.history.records import Records, last_time
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import EncodedBatch
from kvstore.server.data.restore import RestoreError
from kvstore.server.recovery.new_cluster import Meter, Source
from kvstore.server.recovery.replay import entry_time, opened, replay
from kvstore.server.recovery.timeline import (
    PARTS,
    Base,
    Contents,
    Part,
    Timeline,
    bucket_at,
    chain_after,
    fingerprint,
    started_at,
    timeline_names,
)
from kvstore.state.cluster import ClusterTable
from kvstore.state.command import encode_batch
from raft.types import INDEX_MAX, Entry

DOWNLOADS: Final = 8  # parts that are fetched at the same time


@dataclass(frozen=True, slots=True)
class Target:
    """Where a restore ends. At most one field is given, and none means the latest state."""

    time: int | None = None  # cluster time in nanoseconds
    revision: int | None = None
    before_index: int = INDEX_MAX

    @property
    def has_index(self) -> bool:
        return self.before_index != INDEX_MAX

    def includes(self, base: Base) -> bool:
        return (
            base.last < self.before_index
            and (self.time is None or base.time <= self.time)
            and (self.revision is None or base.revision <= self.revision)
        )


def has_log(location: str) -> bool:
    """Whether a folder or URL is a backup folder with a shipped log, or one timeline of it. Raises BackupError."""
    root = bucket_at(location)
    return bool(timeline_names(root) or Timeline(root).bases())


def log_source(location: str, target: Target, key: bytes | None, meter: Meter) -> Source:
    """The source for a folder or URL that `has_log`."""

    async def rebuild(folder: Path) -> list[str]:
        timeline, others = _choose_timeline(bucket_at(location), target)
        notes = [f"other timelines, which --from also accepts: {', '.join(others)}"] if others else []
        try:
            return await _Rebuilding(timeline, target, key, meter).run(folder) + notes
        except RestoreError as error:
            raise RestoreError("; ".join([str(error), *notes])) from error

    return rebuild


def _choose_timeline(root: Bucket, target: Target) -> tuple[Timeline, list[str]]:
    """Return the newest timeline that had begun at the target's time, and the locations of the others."""
    timelines = {name: Timeline.of(root, name) for name in timeline_names(root)}
    if not timelines:
        return Timeline(root), []
    begun = [name for name in timelines if target.time is None or started_at(name) <= target.time]
    *older, chosen = begun or list(timelines)[:1]
    for name in older:
        if _end_time(timelines[name]) > started_at(chosen):
            raise RestoreError(
                f"{root.location} has the logs of clusters that ran at the same time; give one of them as --from: "
                + ", ".join(timeline.bucket.location for timeline in timelines.values())
            )
    # Members that are started on empty disks ship too, and their timeline would hide the data that was lost.
    if older and any(base.revision <= 1 for base in timelines[chosen].bases()):
        raise RestoreError(
            f"the newest timeline in {root.location} began as an empty cluster, so it lacks the data of the earlier "
            f"ones; give one of them as --from: {', '.join(map(_described, timelines.values()))}"
        )
    return timelines.pop(chosen), [_described(timeline) for timeline in timelines.values()]


def _described(timeline: Timeline) -> str:
    end = _end_time(timeline)
    return f"{timeline.bucket.location} ({f'until {shown_ns(end)}' if end else 'no base backup'})"


def _end_time(timeline: Timeline) -> int:
    newest = timeline.bases()[-1:]
    parts = [part for base in newest for part in timeline.parts(base.last)]
    return max([base.time for base in newest] + [part.time for part in parts], default=0)


@final
class _Rebuilding:
    def __init__(self, timeline: Timeline, target: Target, key: bytes | None, meter: Meter) -> None:
        self._timeline = timeline
        self._location = timeline.bucket.location
        self._target = target
        self._key = key
        self._meter = meter
        self._has_plain_files = False
        self._is_cut = False  # whether only a part of the last entry was applied
        self._bases = timeline.bases()
        self._base = self._choose_base()
        self._parts = timeline.parts(self._base.last)
        self._chain = chain_after(self._base.last, self._parts)

    def _choose_base(self) -> Base:
        if not self._bases:
            raise RestoreError(f"{self._location} has no base backup")
        usable = [base for base in self._bases if self._target.includes(base)]
        if not usable:
            oldest = self._bases[0]
            raise RestoreError(
                f"the oldest state in {self._location} is that of {shown_ns(oldest.time + 999_999_999)} "
                f"(revision {oldest.revision}, entry {oldest.last}); choose a later one"
            )
        return usable[-1]

    async def run(self, folder: Path) -> list[str]:
        self._unpack(folder)
        target = self._target
        async with opened(folder) as store:
            if target.revision is not None:
                is_reached = await self._replay_to_revision(store, target.revision)
            elif target.time is not None:
                is_reached = await self._replay_to_time(store, target.time)
            else:
                await replay(store, self._batches(store, target.before_index))
                is_reached = store.applied_index + 1 == target.before_index
            if not is_reached:
                self._check_end(store)
            return self._notes(store, is_reached)

    def _unpack(self, folder: Path) -> None:
        base, url = self._base, self._timeline.bucket.url(self._base.name)
        try:
            with self._timeline.bucket.open(base.name) as file:
                archive = Archive(file, url, self._key)
                if (archive.header.index, archive.header.revision) != (base.last, base.revision):
                    raise archive.decoder.corrupt(f"it holds the state after entry {archive.header.index}")
                self._has_plain_files = not archive.is_encrypted
                self._meter.begin(archive.header.store_bytes + sum([part.data_bytes for part in self._chain]))
                archive.unpack(folder, self._meter.advance)
        except BackupError as error:
            if base != self._bases[0] and str(error).startswith(url) and "encrypted" not in str(error):
                raise RestoreError(f"{error}; if you move it away, the base backup before it is used") from error
            raise

    # Replay

    async def _replay_to_time(self, store: MvccStore, time: int) -> bool:
        """Apply the entries up to `time`. Returns whether there is a later one."""
        # After a wrong clock has been corrected, entries with a later time may come before those with an earlier one.
        certain = max([part.last for part in self._chain if part.time <= time], default=0)

        def is_due(entry: Entry) -> bool:
            return entry.index <= certain or entry_time(entry) - read_offset(store) <= time

        def batches() -> Iterator[list[Entry]]:
            for batch in self._batches(store, INDEX_MAX):
                yield list(takewhile(is_due, batch))
                if store.applied_index < batch[-1].index:
                    return

        await replay(store, batches())
        return bool(self._chain) and store.applied_index < self._chain[-1].last

    async def _replay_to_revision(self, store: MvccStore, revision: int) -> bool:
        """Apply everything before the request that created the next revision. Returns whether `revision` is there."""
        found = await self._find_request(store, revision + 1)
        if found is None:
            await replay(store, self._batches(store, INDEX_MAX))
            return store.current_revision == revision
        index, position = found
        self._is_cut = True
        batches = self._batches(store, index + 1)
        await replay(store, ([_cut(one, position) if one.index == index else one for one in b] for b in batches))
        return True

    async def _find_request(self, store: MvccStore, revision: int) -> tuple[int, int] | None:
        """Return the entry that creates a revision and the request's position in it. Only a replay can show that."""
        copy = store.engine.path.with_name("trial")
        store.engine.checkpoint(copy)

        def batches() -> Iterator[list[Entry]]:
            for batch in self._batches(trial, INDEX_MAX):
                yield batch
                if trial.current_revision >= revision:
                    return

        async with opened(copy) as trial:
            await replay(trial, batches())
            found = Records(trial).of(revision) if trial.current_revision >= revision else None
        shutil.rmtree(copy)
        return found and (found[0].index, found[1].sub)

    def _batches(self, store: MvccStore, before: int) -> Iterator[list[Entry]]:
        """Yield the entries after the base backup and before entry `before`, one part at a time."""
        index, previous, name = self._base.last, "", ClusterTable(store).timeline()
        for part, download in self._downloads():
            if index + 1 >= before:
                return
            try:
                contents = download.result()
                _check_link(self._timeline.bucket.url(part.name), contents, name, index, previous)
            except BackupError as error:
                advice = f"--before-index {index + 1} restores everything before this part"
                raise RestoreError(f"{error}; {advice}") from error
            self._has_plain_files |= not contents.is_encrypted
            yield contents.entries[index + 1 - part.first : before - part.first]
            index, previous = part.last, fingerprint(contents.entries[-1])
            self._meter.advance(part.data_bytes)

    def _downloads(self) -> Iterator[tuple[Part, "Future[Contents]"]]:
        ahead: deque[tuple[Part, Future[Contents]]] = deque()
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for part in self._chain:
                ahead.append((part, pool.submit(self._timeline.read, part, self._key)))
                if len(ahead) == DOWNLOADS:
                    yield ahead.popleft()
            yield from ahead

    # The result

    def _check_end(self, store: MvccStore) -> None:
        """The chain has ended before the target. Raise RestoreError unless the timeline ends there too."""
        index, revision = store.applied_index, self._target.revision
        later = [(part.first - 1, part.time) for part in self._parts if part.last > index]
        later += [(base.last, base.time) for base in self._bases if base.last > index]
        state = f"{shown_ns(last_time(store))} (revision {store.current_revision})"
        if later:
            last, time = min(later)
            raise RestoreError(
                f"entries {index + 1} to {last} are missing from {self._timeline.bucket.url(PARTS)}, between {state} "
                f"and {shown_ns(time)}; --before-index {index + 1} restores everything before them"
            )
        if revision is not None:
            raise RestoreError(f"the log in {self._location} ends at {state}, before revision {revision}")

    def _notes(self, store: MvccStore, is_reached: bool) -> list[str]:
        target = self._target
        notes = [
            f"kept the base backup of {shown_ns(self._base.time)} and {store.applied_index - self._base.last} entries "
            f"from the log; the last is entry {store.applied_index}, written {shown_ns(last_time(store))}"
        ]
        if not is_reached:
            notes.append("the shipped log ends there; writes that had not been shipped yet are missing")
        if target.revision is not None and store.current_revision != target.revision:
            notes.append(f"revision {target.revision} is in the middle of one request, which was left out")
        if self._key is not None and self._has_plain_files:
            notes.append("some files are not encrypted, so the key could not prove that they are genuine")
        same = f"--at {target.revision}" if self._is_cut else f"--before-index {store.applied_index + 1}"
        return [*notes, f"to restore exactly this state on the other members: --from {self._location} {same}"]


def _check_link(url: str, contents: Contents, timeline: str, index: int, previous: str) -> None:
    """Raise BackupError unless a part continues the history whose last entry has this index and fingerprint."""
    if contents.timeline != timeline:
        raise BackupError(f"{url} belongs to timeline {contents.timeline}, not to {timeline}")
    overlap = index - contents.entries[0].index
    found = fingerprint(contents.entries[overlap]) if overlap >= 0 else contents.previous
    if found and previous and found != previous:
        raise BackupError(f"{url} does not continue the part before it, as if a copy of the cluster had written it")


def _cut(entry: Entry, count: int) -> Entry:
    """Return the entry with only its first requests."""
    batch = EncodedBatch.FromString(entry.data)
    return Entry(entry.index, entry.term, encode_batch(batch.time if count else 0, batch.requests[:count]))
