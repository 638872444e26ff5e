"""Reads the keys at a past revision from `versions`, the index from each key to its changes.

For each key that ever existed in the range, it finds the newest change at or before the revision. If that is a put, the
key existed then, and the put's event has its KeyValue.

A Source works in short steps: `kvs` returns the next KeyValues, and `count` only counts them. It reports through
attributes of the base class. `ended` is set by the last step. `wasted_rows` is what a step has read besides the
KeyValues, here all rows of the index. They are charged against the number of keys that a txn may examine.
"""

from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.events import stored_kv
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.sources import Source
from kvstore.store.state.mvcc.reads.versions import Version, Versions
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, SEEK_COST

_STEP_CHARGE_ROWS: Final = 32  # each step through the index is charged this many rows beyond the versions that it finds


@final
class IndexSource(Source):
    """The keys at a revision, from `versions`."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._versions = Versions(reader, low, high, oldest=revision, newest=revision)
        self._found_puts: list[Version] = []  # versions that were found but not yet returned
        self._returned_count = 0
        self.reads_versions = True  # tells the caller which rows to prefetch
        self.low = low  # the keys before this one have been returned or counted

    @property
    def excess_cost(self) -> int:
        """How much more the scan has cost so far than looking up only the returned keys would have."""
        return max(self._versions.cost - SEEK_COST * self._returned_count, 0)

    def _begin_step(self) -> None:
        """Read more of the index if no puts are left over, and set this step's charge."""
        self.wasted_rows = 0
        if not self._found_puts:
            versions = self._versions.next()
            self._found_puts = [version for version in versions if not version.is_deletion]
            self.wasted_rows = len(versions) + _STEP_CHARGE_ROWS

    def _consume(self, count: int) -> None:
        """Move past the first `count` versions that were found."""
        if count:
            self.low = schema.version_user_key(self._found_puts[count - 1].prefix) + b"\0"
        del self._found_puts[:count]
        self.ended = not self._found_puts and self._versions.done

    def kvs(self, limit: int) -> list[bytes]:
        self._begin_step()
        kvs: list[bytes] = []
        size = 0
        for version in self._found_puts[:limit]:
            if size >= CHUNK_BYTES:
                break
            kvs.append(stored_kv(self._reader, version.revision, version.sub))
            size += len(kvs[-1])
        self._returned_count += len(kvs)
        self._consume(len(kvs))
        return kvs

    def count(self, limit: int) -> int:
        """Count all puts that this step finds. `limit` is not needed, since `Versions` keeps its steps short."""
        self._begin_step()
        counted = len(self._found_puts)
        self._consume(counted)
        return counted
