"""The rows of TTLs on keys. A deadline is a log time, the replicated clock of log entries, in nanoseconds.

    stored TTL     x KEY          -> deadline, mod revision   when this key expires
    deadline row   t DEADLINE KEY -> ""                       which keys expire next

A TTL counts only while its key has that mod revision. So every put or delete cancels it without touching these rows. A
stored TTL and its deadline row are always written and removed together, and a key has at most one such pair.
"""

from typing import Final, final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine

MILLISECOND: Final = 1_000_000
NEVER: Final = 1 << 63  # later than every deadline
LOOK_AHEAD_NS: Final = 1_000_000_000  # how far beyond the present a search for the next deadline scans
CHANGES_MAX: Final = 8  # how many changes of one put's TTL the history keeps: the first and the most recent ones
_ROWS_BYTES: Final = 64  # what the quota counts for the two rows of a TTL, without the key
_KEY_AT: Final = 9  # where the key begins in a deadline row: after "t" and the 8 bytes of the deadline


def deadline_row(deadline: int, key: bytes = b"") -> bytes:
    """Return a key's deadline row. Without `key`, return where the rows of this deadline begin."""
    return schema.DEADLINE + schema.pack_u64(deadline) + key


def split_deadline(row: bytes) -> tuple[int, bytes]:
    return schema.unpack_u64(row[1:_KEY_AT]), row[_KEY_AT:]


def deadline_keys(rows: list[bytes]) -> list[bytes]:
    return [row[_KEY_AT:] for row in rows]


def ttl_rows(low: bytes, high: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of the rows that store the TTLs of the keys in [low, high)."""
    end = schema.after(schema.TTL) if high is None else schema.TTL + high
    return schema.TTL + low, end


def ttl_bytes(key: bytes) -> int:
    """Return what the quota counts for the rows of a key's TTL."""
    return _ROWS_BYTES + 2 * len(key)  # both rows contain the key


def total_ttl_bytes(keys: list[bytes]) -> int:
    """Return the sum of the keys' `ttl_bytes`."""
    return _ROWS_BYTES * len(keys) + 2 * sum(map(len, keys))


def deadline_in(stored_ttl: bytes | None, kv: bytes) -> int:
    """Return when the encoded KeyValue expires, or NEVER if its key has no TTL or has changed since it got one."""
    if stored_ttl is None:
        return NEVER
    deadline, revision = schema.unpack_pair(stored_ttl)
    return deadline if revision == KeyValue.FromString(kv).mod_revision else NEVER


@final
class Deadlines:
    """Keeps a lower bound of the stored deadlines, so that requests can skip TTL lookups while no key has expired.

    For example, the deadlines are 10 and 30, so the bound is exactly 10. Removing that TTL leaves the bound at 10, but
    makes it inexact. Only when the time reaches 10 does a scan raise the bound to 30.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        first_row = engine.scan(schema.DEADLINE, schema.after(schema.DEADLINE)).first()
        self.scan_start = first_row or deadline_row(NEVER)  # the bound as a row key
        self._bound, _ = split_deadline(self.scan_start)  # the bound as a time
        self._is_exact = True
        self.is_used = first_row is not None  # whether the store has had any TTL since it was opened
        self.created = 0  # how many keys have got a TTL since then; this sets the pace of deleting expired keys

    def earliest(self, now: int) -> int:
        """Return a lower bound of all deadlines. It is exact if it is at or before `now`, which may take a scan."""
        if self._bound <= now and not self._is_exact:
            self._find_next_deadline(until=now + LOOK_AHEAD_NS)
        return self._bound

    def _find_next_deadline(self, until: int) -> None:
        end = deadline_row(until)
        first_row = self._engine.scan(self.scan_start, end).first()
        if first_row is None:
            self._set_bound(end, is_exact=False)
        else:
            self._set_bound(first_row, is_exact=True)

    def _set_bound(self, row: bytes, is_exact: bool) -> None:
        self.scan_start = row
        self._bound, _ = split_deadline(row)
        self._is_exact = is_exact

    def apply_changes(self, rows: dict[bytes, bool], created: int) -> None:
        """Take note of a commit. `rows` maps deadline rows to True (added) or False (removed)."""
        self.created += created
        for row, is_added in rows.items():
            if is_added and row < self.scan_start:
                self.is_used = True
                self._set_bound(row, is_exact=True)
            elif row == self.scan_start:
                self._is_exact = is_added
