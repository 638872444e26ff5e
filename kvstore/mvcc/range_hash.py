"""Hashes of ranges of keys, so that members can tell which of their keys differ and not only that some do.

A key's hash covers what hash.py covers: its versions in (compact revision, revision], and the newest earlier version if
the key existed then. Given these two revisions, all members compute the same hash, however many rows each has deleted.

In addition, the key's row of `latest`, which serves reads of the newest revision, must agree with its newest event. If
they disagree, the key is corrupt (`damaged`). That check needs no other member.

`versions` is the index from each key to its changes, newest first. A parameter `compact` is the compact revision that
the members have agreed to hash from.
"""

from collections.abc import AsyncGenerator, Iterator
from itertools import groupby
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple, final
from zlib import crc32

from kvstore.errors import COMPACTED
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_kv
from kvstore.mvcc.latest import LatestScan
from kvstore.mvcc.reads.range import check_revision
from kvstore.mvcc.reads.versions import Version, Versions
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import ReadView

RANGE_VERSIONS: Final = 1000  # once a range has this many versions, it ends at the next key boundary
RANGE_BYTES: Final = 1 << 20  # a hashed range also ends at this size
_CHUNK: Final = 128
# A range with this end has no upper bound.
_NO_END: Final = b""
_HASH: Final = Struct(">I?")  # a key's hash, and whether the key is corrupt


class KeyHash(NamedTuple):
    key: bytes
    hash: int
    damaged: bool
    versions: int  # how many versions the hash covers
    bytes: int  # the size of their events


class RangeHash(NamedTuple):
    end: bytes  # the first key after the range; b"" if there is none
    hash: int
    damaged: bool


async def hash_keys(
    view: ReadView, low: bytes, high: bytes, compact: int, revision: int
) -> AsyncGenerator[KeyHash, None]:
    """Yield the hash of each key in [low, high), in order. `high` is b"" for no bound. Uses at most half a core.

    Raises FUTURE_REVISION, or COMPACTED if this member has compacted beyond `compact`.
    """
    check_revision(view, revision)
    if view.compact_revision > compact:
        raise COMPACTED.fresh()

    end = high or None
    budget = view.background_budget()
    live = LiveRows(view.scan_latest(low, end))
    # Scan beyond `revision`, because the row of `latest` is compared with the very newest version.
    versions = Versions(view, low, end, compact, view.current_revision)
    hasher = _KeyHasher(view, compact, revision, budget)

    for prefix, key_versions in groupby(_iterate(versions), key=attrgetter("prefix")):
        key = schema.version_user_key(prefix)
        for orphan in live.before(key):
            yield _orphan_hash(orphan)
        yield await hasher.hash_key(key, key_versions, live.take(key))
    for orphan in live.before(None):
        yield _orphan_hash(orphan)


def _orphan_hash(key: bytes) -> KeyHash:
    """Return the result for a live key that has no versions."""
    return KeyHash(key, hash=0, damaged=True, versions=0, bytes=0)


@final
class _KeyHasher:
    """Hashes what can be read of a key between two revisions."""

    def __init__(self, view: ReadView, compact: int, revision: int, budget: Budget) -> None:
        self._view = view
        self._compact_revision = compact
        self._revision = revision
        self._budget = budget

    async def hash_key(self, key: bytes, versions: Iterator[Version], live_kv: bytes | None) -> KeyHash:
        """Hash the key's versions, which come newest first. `live_kv` is the key's row of `latest`."""
        checksum = 0
        count = 0
        size = 0
        damaged = False
        for position, version in enumerate(versions):
            await self._budget.pause_if_spent()
            is_newest = position == 0
            is_readable = self._is_readable(version)
            if not is_newest and not is_readable:
                continue

            event = self._view.get(schema.event_row(version.revision, version.sub))
            if event is None:
                damaged = True
                continue
            if is_newest:
                expected_kv = None if version.is_deletion else event_kv(event)
                damaged = live_kv != expected_kv
            if is_readable:
                checksum = crc32(event, crc32(version.row, checksum))
                count += 1
                size += len(event)
        return KeyHash(key, checksum, damaged, count, size)

    def _is_readable(self, version: Version) -> bool:
        if version.is_deletion and version.revision <= self._compact_revision:
            return False
        return version.revision <= self._revision


@final
class _RangeHasher:
    """Combines the hashes of the keys of one range."""

    def __init__(self) -> None:
        self._checksum = 0
        self._damaged = False
        self._versions = 0
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._versions >= RANGE_VERSIONS or self._bytes >= RANGE_BYTES

    def add(self, key_hash: KeyHash) -> None:
        if key_hash.damaged:
            self._damaged = True
        elif not key_hash.versions:
            return  # other members may already have deleted the rows of a key without a readable version
        self._checksum = crc32(_HASH.pack(key_hash.hash, key_hash.damaged), self._checksum)
        self._versions += key_hash.versions
        self._bytes += key_hash.bytes

    def result(self, end: bytes) -> RangeHash:
        return RangeHash(end, self._checksum, self._damaged)


async def hash_ranges(
    view: ReadView, low: bytes, ends: list[bytes], compact: int, revision: int
) -> AsyncGenerator[RangeHash, None]:
    """Hash consecutive ranges, starting at `low`. `ends` lists their exclusive ends; if empty, split by size."""
    high = ends[-1] if ends else _NO_END
    later_ends = iter(ends)
    end = next(later_ends, _NO_END)
    hasher = _RangeHasher()

    async for key_hash in hash_keys(view, low, high, compact, revision):
        while end != _NO_END and key_hash.key >= end:
            yield hasher.result(end)
            hasher = _RangeHasher()
            end = next(later_ends)

        hasher.add(key_hash)
        if not ends and hasher.is_full:
            yield hasher.result(key_hash.key + b"\0")
            hasher = _RangeHasher()

    yield hasher.result(end)
    for end in later_ends:  # these ranges have no keys
        yield RangeHash(end, hash=0, damaged=False)


def _iterate(versions: Versions) -> Iterator[Version]:
    while not versions.done:
        yield from versions.next()


@final
class LiveRows:
    """Reads the rows of `latest` in step with a scan of `versions`."""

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

    def before(self, key: bytes | None) -> Iterator[bytes]:
        """Consume and yield the live keys before `key`, or all the rest if it is None. `versions` lacks these keys."""
        while (live_key := self.peek()) is not None:
            if key is not None and live_key >= key:
                return
            self._rows.pop()
            yield live_key

    def take(self, key: bytes) -> bytes | None:
        """Consume and return the KeyValue of `key`, or return None if it is not the next live key."""
        if self.peek() != key:
            return None
        _, kv = self._rows.pop()
        return kv
