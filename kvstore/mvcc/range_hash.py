"""Hashes of ranges of keys, so that members can tell which of their keys differ and not only that some do.

A key's hash covers what hash.py covers: its versions in (compact revision, revision], and the newest earlier version if
the key existed then. Given these two revisions, all members compute the same hash, however many rows each has deleted.

In addition, the key's row of `latest`, which serves reads of the newest revision, must agree with its newest event. If
they disagree, the key is corrupt (`damaged`). That check needs no other member.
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
from kvstore.mvcc.store import ReadView

RANGE_VERSIONS: Final = 1000  # once a range has this many versions, it ends at the next key boundary
RANGE_BYTES: Final = 1 << 20  # a hashed range also ends at this size
_CHUNK: Final = 128
_HASH: Final = Struct(">I?")


class KeyHash(NamedTuple):
    key: bytes
    hash: int
    damaged: bool
    versions: int
    bytes: int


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
    budget = view.background_budget()
    live = LiveRows(view.scan_latest(low, high or None))
    versions = Versions(view, low, high or None, compact, view.current_revision)
    for prefix, of_key in groupby(_each(versions), key=attrgetter("prefix")):
        key = schema.version_user_key(prefix)
        for lost in live.before(key):
            yield KeyHash(lost, 0, True, 0, 0)
        value = count = size = 0
        damaged, is_newest = False, True
        for version in of_key:
            is_counted = version.revision <= revision and not (version.gone and version.revision <= compact)
            if is_newest or is_counted:
                event = view.get(schema.event_row(version.revision, version.sub))
                if is_newest:
                    kv = None if event is None or version.gone else event_kv(event)
                    damaged = live.take(key) != kv
                damaged = damaged or event is None
                if is_counted and event is not None:
                    value, count, size = crc32(event, crc32(version.row, value)), count + 1, size + len(event)
            is_newest = False
            await budget.pause_if_spent()
        yield KeyHash(key, value, damaged, count, size)
    for lost in live.before(None):
        yield KeyHash(lost, 0, True, 0, 0)


async def hash_ranges(
    view: ReadView, low: bytes, ends: list[bytes], compact: int, revision: int
) -> AsyncGenerator[RangeHash, None]:
    """Hash consecutive ranges, starting at `low`. `ends` lists their exclusive ends; if empty, split by size."""
    given = iter(ends)
    end = next(given, None)
    value, damaged, versions, size = 0, False, 0, 0
    async for one in hash_keys(view, low, ends[-1] if ends else b"", compact, revision):
        while end and one.key >= end:
            yield RangeHash(end, value, damaged)
            end, value, damaged = next(given), 0, False
        # Skip keys without a readable version, because other members may already have deleted their rows.
        if one.versions or one.damaged:
            value = crc32(_HASH.pack(one.hash, one.damaged), value)
        damaged, versions, size = damaged or one.damaged, versions + one.versions, size + one.bytes
        if end is None and (versions >= RANGE_VERSIONS or size >= RANGE_BYTES):
            yield RangeHash(one.key + b"\0", value, damaged)
            value, damaged, versions, size = 0, False, 0, 0
    yield RangeHash(end or b"", value, damaged)
    for end in given:
        yield RangeHash(end, 0, False)


def _each(versions: Versions) -> Iterator[Version]:
    while not versions.done:
        yield from versions.next()


@final
class LiveRows:
    """Reads the rows of `latest` in step with a scan of `versions`."""

    def __init__(self, scan: LatestScan) -> None:
        self._scan = scan
        self._rows: list[tuple[bytes, bytes]] = []  # rows that are read but not consumed, in reverse order

    def peek(self) -> bytes | None:
        while not self._rows and not self._scan.done:
            self._rows = self._scan.rows(_CHUNK)[::-1]
        return self._rows[-1][0][1:] if self._rows else None

    def before(self, key: bytes | None) -> Iterator[bytes]:
        """Yield the live keys that sort before `key` and are missing from `versions`."""
        while (found := self.peek()) is not None and (key is None or found < key):
            self._rows.pop()
            yield found

    def take(self, key: bytes) -> bytes | None:
        return self._rows.pop()[1] if self.peek() == key else None
