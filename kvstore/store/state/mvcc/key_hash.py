"""A hash for each key, which covers what clients can read of the key between the compact revision and a revision.

That is its versions in (compact revision, revision], and the newest earlier version if the key existed then. For
example, a key was put at the revisions 3, 5, 8 and 12. Its hash from 6 to 10 covers the versions 5 and 8. So all
members compute the same hash, however much older history each has deleted.

A key's current KeyValue is stored twice: as its live row, and in its newest event. If the two disagree, or an event is
missing, the key is `damaged`. That check needs no other member.
"""

from collections.abc import AsyncGenerator, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple, final
from zlib import crc32

from kvstore.errors import COMPACTED
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv
from kvstore.store.state.mvcc.latest import LatestScan
from kvstore.store.state.mvcc.reads.range import check_revision
from kvstore.store.state.mvcc.reads.versions import Versions
from kvstore.store.state.mvcc.view import ReadView

_CHUNK: Final = 128


class _Version(NamedTuple):
    row: bytes
    is_deletion: bool
    prefix: bytes  # schema.version_prefix of its key
    revision: int
    sub: int


class KeyHash(NamedTuple):
    key: bytes
    hash: int
    damaged: bool
    versions: int  # how many versions the hash covers
    bytes: int  # the size of their events


async def hash_keys(
    view: ReadView, low: bytes, high: bytes, compact_revision: int, revision: int
) -> AsyncGenerator[KeyHash]:
    """Yield the hash of each key in [low, high), in order. `high` is b"" for no bound. Uses at most half a core.

    Raises FUTURE_REVISION, or COMPACTED if this member has compacted beyond `compact_revision`.
    """
    check_revision(view, revision)
    if view.compact_revision > compact_revision:
        raise COMPACTED.fresh()

    end = high or None
    budget = view.background_budget()
    live = LiveRows(view.scan_latest(low, end))
    # Scan beyond `revision`, because the live row is compared with the very newest version.
    scan = Versions(view, low, end, compact_revision, view.current_revision)

    for prefix, newest_first in groupby(_iterate(scan), key=attrgetter("prefix")):
        key = schema.version_user_key(prefix)
        for orphan in live.take_before(key):
            yield _orphan_hash(orphan)

        live_kv = live.take(key)
        hasher = _KeyHasher(view, compact_revision, revision)
        for position, version in enumerate(newest_first):
            await budget.pause_if_spent()
            if position == 0:
                hasher.add_newest(version, live_kv)
            else:
                hasher.add_older(version)
        yield hasher.result(key)

    for orphan in live.take_rest():
        yield _orphan_hash(orphan)


def _iterate(scan: Versions) -> Iterator[_Version]:
    while not scan.done:
        for row, change_kind in scan.next():
            yield _Version(row, change_kind == schema.TOMBSTONE, *schema.split_version(row))


def _orphan_hash(key: bytes) -> KeyHash:
    """Return the result for a live key that has no versions."""
    return KeyHash(key, hash=0, damaged=True, versions=0, bytes=0)


@final
class _KeyHasher:
    """Hashes the readable versions of one key."""

    def __init__(self, view: ReadView, compact_revision: int, revision: int) -> None:
        self._view = view
        self._compact_revision = compact_revision
        self._revision = revision
        self._checksum = 0
        self._damaged = False
        self._version_count = 0
        self._bytes = 0

    def add_newest(self, version: _Version, live_kv: bytes | None) -> None:
        """Like `add_older`, but also compare the version with the key's live row."""
        event = self._event_of(version)
        self._damaged = not _matches_live_row(version, event, live_kv)
        if self._is_readable(version):
            self._add_to_checksum(version, event)

    def add_older(self, version: _Version) -> None:
        if self._is_readable(version):
            self._add_to_checksum(version, self._event_of(version))

    def result(self, key: bytes) -> KeyHash:
        return KeyHash(key, self._checksum, self._damaged, self._version_count, self._bytes)

    def _event_of(self, version: _Version) -> bytes | None:
        return self._view.get(schema.event_row(version.revision, version.sub))

    def _is_readable(self, version: _Version) -> bool:
        if version.is_deletion and version.revision <= self._compact_revision:
            return False
        return version.revision <= self._revision

    def _add_to_checksum(self, version: _Version, event: bytes | None) -> None:
        if event is None:
            self._damaged = True
            return
        self._checksum = crc32(event, crc32(version.row, self._checksum))
        self._version_count += 1
        self._bytes += len(event)


def _matches_live_row(newest: _Version, event: bytes | None, live_kv: bytes | None) -> bool:
    if event is None:
        return False
    expected_kv = None if newest.is_deletion else event_kv(event)
    return live_kv == expected_kv


@final
class LiveRows:
    """A cursor over the live rows, in key order."""

    def __init__(self, scan: LatestScan) -> None:
        self._scan = scan
        self._rows: list[tuple[bytes, bytes]] = []  # rows that are read but not consumed, in reverse order

    def peek(self) -> bytes | None:
        """Return the next live key without consuming it, or None at the end."""
        while not self._rows and not self._scan.done:
            self._rows = self._scan.rows(_CHUNK)[::-1]
        if not self._rows:
            return None
        row, _ = self._rows[-1]
        return row.removeprefix(schema.LATEST)

    def take_before(self, key: bytes) -> Iterator[bytes]:
        """Consume and yield the live keys before `key`."""
        while (live_key := self.peek()) is not None:
            if live_key >= key:
                return
            self._rows.pop()
            yield live_key

    def take_rest(self) -> Iterator[bytes]:
        while (live_key := self.peek()) is not None:
            self._rows.pop()
            yield live_key

    def take(self, key: bytes) -> bytes | None:
        """Consume and return the KeyValue of `key`, or return None if it is not the next live key."""
        if self.peek() != key:
            return None
        _, kv = self._rows.pop()
        return kv
