"""Scans of the live keys. They read the table `latest`, which has a row with the current KeyValue of each key.

Revoking a lease with very many keys does not delete their rows at once. The rows become *stale*: readers skip them
until they are removed in the background. For example, after lease 7 was revoked at revision 90:

    key a, lease 7, written at revision 80     stale
    key b, no lease                            live
    key c, lease 7, written at revision 95     live, since the ID was granted again
"""

from abc import ABC, abstractmethod
from typing import Final, NamedTuple, final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.scans import Scan

# Maps a lease's ID to the revision up to which the rows of its keys are stale. The dict is replaced, never modified.
StaleLeases = dict[int, int]


class StaleRange(NamedTuple):
    """The range of `latest` that may contain stale rows from large revokes.

    It may be wider than necessary, and differs between members. It only decides which reads must check for such rows.
    """

    low: bytes
    high: bytes

    def union(self, other: StaleRange) -> StaleRange:
        return StaleRange(min(self.low, other.low), max(self.high, other.high))

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high


# Empty; its bounds are reversed, so that a union with another range gives that range.
NOWHERE: Final = StaleRange(b"\xff", b"")
ANYWHERE: Final = StaleRange(b"", b"\xff")


def hides(stale_leases: StaleLeases, kv: bytes) -> bool:
    """Whether one of the stale leases hides this encoded KeyValue from readers."""
    message = KeyValue.FromString(kv)
    stale_until = stale_leases.get(message.lease)
    return stale_until is not None and message.mod_revision <= stale_until


def load_stale_leases(engine: Engine) -> StaleLeases:
    rows = engine.scan(schema.META_ENDED, schema.after(schema.META_ENDED)).rest()
    return {schema.lease_id_in(row): schema.unpack_u64(value) for row, value in rows}


class LatestScan(ABC):
    """Live keys in key order, some at a time, until `done`."""

    is_unfiltered = False  # True if the scan skips no stored row, so that `count` reads no values

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether the scan has returned all rows."""

    @abstractmethod
    def rows(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Return up to `limit` pairs of row key and encoded KeyValue. An empty result does not mean `done`."""

    def count(self, limit: int) -> int:
        """Like `rows`, but return only the number of rows. A result of 0 does not mean `done`."""
        return len(self.rows(limit))


@final
class StoredScan(LatestScan):
    """Scans the live keys stored in `latest`, skipping the stale rows of large revokes."""

    def __init__(self, scan: Scan, stale_leases: StaleLeases) -> None:
        self._scan = scan
        self._stale_leases = stale_leases
        self.is_unfiltered = not stale_leases

    @property
    def done(self) -> bool:
        return self._scan.done

    def rows(self, limit: int) -> list[tuple[bytes, bytes]]:
        rows = self._scan.rows(limit)
        if self.is_unfiltered:
            return rows
        return [(row, kv) for row, kv in rows if not hides(self._stale_leases, kv)]

    def count(self, limit: int) -> int:
        if self.is_unfiltered:
            return len(self._scan.keys(limit))
        return len(self.rows(limit))
