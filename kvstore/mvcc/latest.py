"""Finds the live keys in `latest`, skipping the stale rows that a large revoke leaves behind (leases.py).

The rows of `latest` hold the current KeyValue of each key. Revoking a lease with very many keys does not delete their
rows at once. It records the lease as *ended*, and readers ignore these *stale* rows until they are removed in the
background.
"""

from abc import ABC, abstractmethod
from typing import Final, NamedTuple, final

from kvstore.mvcc import schema
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.scans import Scan
from kvstore.pb.kv_pb2 import KeyValue

# Maps each lease with stale rows (leases.py) to the revision of its revoke, or to 0 if only its index rows are stale.
# The dict is replaced, never modified.
StaleLeases = dict[int, int]


class StaleRange(NamedTuple):
    """The range of `latest` that may contain stale rows from large revokes.

    It may be wider than necessary, and differs between members. It only decides which reads must check for such rows.
    """

    low: bytes
    high: bytes

    def union(self, other: "StaleRange") -> "StaleRange":
        return StaleRange(min(self.low, other.low), max(self.high, other.high))

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high


# Empty; its bounds are reversed, so that a union with another range gives that range.
NOWHERE: Final = StaleRange(b"\xff", b"")
ANYWHERE: Final = StaleRange(b"", b"\xff")


def hides(ended: StaleLeases, kv: bytes) -> bool:
    """Whether this row of `latest` is one that a large revoke has left behind."""
    message = KeyValue.FromString(kv)
    revoked_at = ended.get(message.lease)
    # A newer row belongs to a lease that was granted again with the same ID.
    return revoked_at is not None and message.mod_revision <= revoked_at


def load_ended(engine: Engine) -> StaleLeases:
    rows = engine.scan(schema.META_ENDED, schema.after(schema.META_ENDED)).rest()
    return {schema.row_lease(row): schema.unpack_u64(value) for row, value in rows}


class LatestScan(ABC):
    """Live keys in key order, some at a time, until `done`."""

    is_unfiltered = False  # True if the scan skips no stored row, so that `count` reads no values

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether the scan has returned all rows."""

    @abstractmethod
    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return up to `count` pairs of row key and encoded KeyValue. An empty result does not mean `done`."""

    def count(self, count: int) -> int:
        """Skip up to `count` keys, and return how many were skipped. A result of 0 does not mean `done`."""
        return len(self.rows(count))


@final
class StoredScan(LatestScan):
    """Scans the live keys stored in `latest`, skipping the stale rows of large revokes."""

    def __init__(self, scan: Scan, ended: StaleLeases) -> None:
        self._scan = scan
        self._ended = ended
        self.is_unfiltered = not ended

    @property
    def done(self) -> bool:
        return self._scan.done

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        rows = self._scan.rows(count)
        if self.is_unfiltered:
            return rows
        return [(row, kv) for row, kv in rows if not hides(self._ended, kv)]

    def count(self, count: int) -> int:
        if self.is_unfiltered:
            return len(self._scan.keys(count))
        return len(self.rows(count))
