"""Downloads the log entries that follow a base backup in a timeline (a cluster's shipped log).

A *part* is a file of the entries `first` to `last`. Parts may overlap, but each entry is read once: after a base backup
up to entry 100, the parts 91..120 and 111..150 yield the batches 101..120 and 121..150.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import final

from kvstore.operations.backup.complete.bucket import DOWNLOADS
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline, chain_after
from kvstore.operations.recovery.new_cluster import Meter
from kvstore.operations.recovery.parts import Contents, fingerprint, read_part
from kvstore.operations.recovery.restore import RestoreError
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc.store import MvccStore
from raft.types import INDEX_MAX, Entry


@dataclass(frozen=True, slots=True)
class _LastEntry:
    """The last entry that has been read, which the next part must continue."""

    index: int
    fingerprint: str  # "" if it is unknown


@final
class PartReader:
    def __init__(self, timeline: Timeline, base: Base, parts: list[Part], keys: Sequence[bytes], meter: Meter) -> None:
        self._timeline = timeline
        self._base = base
        self._keys = keys  # for decryption
        self._meter = meter
        self.parts = chain_after(base.last, parts)  # the parts after the base backup, up to the first gap
        self.has_read_unencrypted = False

    def batches(self, store: MvccStore, before_index: int = INDEX_MAX) -> Iterator[list[Entry]]:
        """Yield the entries before `before_index`, one part at a time. Raises RestoreError.

        `store` is the unpacked base backup, which names the timeline that the parts must belong to.
        """
        timeline_name = ClusterTable(store).timeline()
        last = _LastEntry(self._base.last, fingerprint="")
        for part, download in self._downloads():
            next_index = last.index + 1
            if next_index >= before_index:
                return
            entries = self._checked_entries(part, download, timeline_name, last)
            yield entries[next_index - part.first : before_index - part.first]
            last = _LastEntry(part.last, fingerprint(entries[-1]))
            self._meter.advance(part.data_bytes)

    def _downloads(self) -> Iterator[tuple[Part, Future[Contents]]]:
        """Yield the parts in order, each with its download. Up to DOWNLOADS of them run ahead."""
        ahead: deque[tuple[Part, Future[Contents]]] = deque()
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for part in self.parts:
                ahead.append((part, pool.submit(read_part, self._timeline, part, self._keys)))
                if len(ahead) == DOWNLOADS:
                    yield ahead.popleft()
            yield from ahead

    def _checked_entries(
        self, part: Part, download: Future[Contents], timeline_name: str, last: _LastEntry
    ) -> list[Entry]:
        """Wait for the download, and return all entries of the part."""
        bucket = self._timeline.bucket
        try:
            contents = download.result()
            _check_continues(bucket.url(part.name), contents, timeline_name, last)
        except BackupError as error:
            advice = f"`--from {bucket.location} --before-index {last.index + 1}` restores everything before this part"
            raise RestoreError(f"{error}; {advice}") from error
        if not contents.is_encrypted:
            self.has_read_unencrypted = True
        return contents.entries


def _check_continues(url: str, contents: Contents, timeline: str, last: _LastEntry) -> None:
    """Raise BackupError unless the part continues the replayed log."""
    if contents.header.timeline != timeline:
        raise BackupError(f"{url} belongs to timeline {contents.header.timeline}, not to {timeline}")
    # If the part overlaps the replayed log, it has the last entry itself. Otherwise its header names that entry.
    position = last.index - contents.entries[0].index
    predecessor = fingerprint(contents.entries[position]) if position >= 0 else contents.header.previous
    if predecessor and last.fingerprint and predecessor != last.fingerprint:
        raise BackupError(f"{url} does not continue the part before it, as if a copy of the cluster had written it")
