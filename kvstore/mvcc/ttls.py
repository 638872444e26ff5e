"""The rows of TTLs on keys. A deadline is a log time in nanoseconds.

    x KEY          -> deadline, mod revision
    t DEADLINE KEY -> ""
    y REVISION KEY -> TtlRecord

A TTL counts only while its key has that mod revision. So every put or delete cancels it without touching these rows.
The rows `x` and `t` are always written and removed together, and a key has at most one pair.

A row `y` belongs to the history of one change, and is pruned with it. Apply reads only those of live keys, which no
member has pruned.
"""

from typing import Final, final

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.engine import Engine
from kvstore.pb.history_pb2 import TtlChange, TtlRecord
from kvstore.pb.kv_pb2 import KeyValue

MILLISECOND: Final = 1_000_000
NEVER: Final = 1 << 63  # later than every deadline
LOOK_AHEAD_NS: Final = 1_000_000_000
CHANGES_MAX: Final = 8  # maximum number of TTL changes per record; the first and the most recent ones are kept
_ROWS_BYTES: Final = 64  # what the quota counts for the two rows of a TTL, without the key
_KEY_AT: Final = 9  # where the key begins in a row `t`


def deadline_row(deadline: int, key: bytes = b"") -> bytes:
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
    return _ROWS_BYTES + 2 * len(key)


def deadline_in(ttl: bytes | None, kv: bytes) -> int:
    """Return when the encoded KeyValue expires, or NEVER. `ttl` is the stored TTL of its key, if any."""
    if ttl is None:
        return NEVER
    deadline, revision = schema.unpack_pair(ttl)
    return deadline if revision == KeyValue.FromString(kv).mod_revision else NEVER


@final
class Deadlines:
    """Tracks the earliest stored deadline, so that requests can skip TTL lookups when no key has expired.

    It also keeps scans from stepping over the same deleted rows again. It is an optimization and affects no result.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        first = engine.scan(schema.DEADLINE, schema.after(schema.DEADLINE)).keys(1)
        self.is_used = bool(first)  # False if the store has no TTL
        self.has_records = bool(engine.scan(schema.ttl_record_row(0), schema.after(schema.TTL_RECORD)).keys(1))
        self.floor = first[0] if first else deadline_row(NEVER)  # no deadline is stored before this row key
        self._earliest, _ = split_deadline(self.floor)
        self._is_exact = True  # False if `floor` may be earlier than the first stored deadline
        # How many keys have been given a TTL since the store was opened. The leader uses this count to choose how fast
        # it deletes expired keys.
        self.created = 0

    def earliest(self, now: int) -> int:
        """Return the earliest deadline if it has passed, or else a time between `now` and that deadline."""
        if self._earliest <= now and not self._is_exact:
            end = deadline_row(now + LOOK_AHEAD_NS)
            first = self._engine.scan(self.floor, end).keys(1)
            if first:
                self._move_floor(first[0], is_exact=True)
            else:
                self._move_floor(end, is_exact=False)
        return self._earliest

    def _move_floor(self, floor: bytes, is_exact: bool) -> None:
        self.floor = floor
        self._earliest, _ = split_deadline(floor)
        self._is_exact = is_exact

    def changed(self, rows: dict[bytes, bool]) -> None:
        """Update the earliest deadline after a commit. `rows` maps deadline rows to True (added) or False (removed)."""
        for row, is_added in rows.items():
            if is_added and row < self.floor:
                self.is_used = True
                self._move_floor(row, is_exact=True)
            elif row == self.floor:
                self._is_exact = is_added


@final
class TtlChanges:
    """The TTLs as a write group sees and changes them."""

    def __init__(self, engine: Engine, stored: Deadlines) -> None:
        self._engine = engine
        self._stored = stored
        self._ttls: dict[bytes, bytes | None] = {}  # key -> its new encoded TTL, or None if the TTL was removed
        self._deadlines: dict[bytes, bool] = {}  # deadline row -> True if it was added, False if it was removed
        self._earliest = NEVER  # the earliest of the added deadlines
        self._created = 0
        self.added_bytes = 0
        self.removed_bytes = 0

    def get(self, key: bytes) -> bytes | None:
        if key in self._ttls:
            return self._ttls[key]
        return self._engine.get(schema.TTL + key) if self._stored.is_used else None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return `get` of each key, read in one batch for speed."""
        stored = self._engine.rows([schema.TTL + key for key in keys])
        if not self._ttls:
            return stored
        return [self._ttls.get(key, ttl) for key, ttl in zip(keys, stored, strict=True)]

    def may_be_due(self, now: int) -> bool:
        return self._earliest <= now or self._stored.earliest(now) <= now

    def set(self, key: bytes, deadline: int, revision: int) -> None:
        """Make the key expire at `deadline`. The TTL applies only while the key's mod revision is `revision`."""
        old = self.get(key)
        old_deadline = NEVER
        if old is not None:
            old_deadline, _ = schema.unpack_pair(old)
        self._ttls[key] = schema.pack_pair(deadline, revision)
        if old_deadline == deadline:
            return

        if old is None:
            self.added_bytes += ttl_bytes(key)
            self._created += 1
        else:
            self._deadlines[deadline_row(old_deadline, key)] = False
        self._deadlines[deadline_row(deadline, key)] = True
        self._earliest = min(self._earliest, deadline)

    def remove(self, key: bytes, ttl: bytes | None) -> None:
        """Remove the rows of a key's TTL, if it has any. `ttl` is what get(key) returns now."""
        if ttl is not None:
            self._ttls[key] = None
            deadline, _ = schema.unpack_pair(ttl)
            self._deadlines[deadline_row(deadline, key)] = False
            self.removed_bytes += ttl_bytes(key)

    def due(self, now: int, count: int) -> list[bytes]:
        """Return the rows of the first `count` deadlines that have passed. Some may belong to cancelled TTLs."""
        end = deadline_row(now + 1)
        changed = self._deadlines
        scan = self._engine.scan(self._stored.floor, end)
        rows: list[bytes] = []
        while len(rows) < count and not scan.done:
            rows += [row for row in scan.keys(count) if row not in changed]
        rows += [row for row, is_added in changed.items() if is_added and row < end]
        return sorted(rows)[:count]

    def remove_due(self, rows: list[bytes], keys: list[bytes]) -> None:
        """Like `remove`, but takes deadline rows returned by `due`, and the corresponding keys."""
        self._ttls.update(dict.fromkeys(keys))
        self._deadlines.update(dict.fromkeys(rows, False))
        self.removed_bytes += _ROWS_BYTES * len(keys) + 2 * sum(map(len, keys))

    def write(self, batch: WriteBatch) -> None:
        for key, ttl in self._ttls.items():
            if ttl is None:
                batch.delete(schema.TTL + key)
            else:
                batch.put(schema.TTL + key, ttl)
        for row, is_added in self._deadlines.items():
            if is_added:
                batch.put(row, b"")
            else:
                batch.delete(row)

    def committed(self) -> None:
        self._stored.changed(self._deadlines)
        self._stored.created += self._created


@final
class TtlRecords:
    """The records that keep TTLs in the history, including a write group's uncommitted changes."""

    def __init__(self, engine: Engine, stored: Deadlines) -> None:
        self._engine = engine
        self._stored = stored
        self.rows: dict[bytes, bytes] = {}
        self.added_bytes = 0

    def _get(self, row: bytes) -> TtlRecord:
        return TtlRecord.FromString(self.rows.get(row) or self._engine.get(row) or b"")

    def _encode(self, record: TtlRecord) -> bytes:
        self._stored.has_records = True
        return record.SerializeToString()

    def current(self, key: bytes, ttl: bytes) -> tuple[int, str]:
        """Return the duration in milliseconds of a live key's TTL, and the user who set it. `ttl` is the stored TTL."""
        _, revision = schema.unpack_pair(ttl)
        return _last_set(self._get(schema.ttl_record_row(revision, key)))

    def add_put(self, key: bytes, revision: int, ttl_ms: int, user: str) -> None:
        row = schema.ttl_record_row(revision, key)
        self.rows[row] = self._encode(TtlRecord(ttl_ms=ttl_ms, user=user))
        self.added_bytes += len(row) + len(self.rows[row])

    def add_change(self, key: bytes, revision: int, change: TtlChange, *, marks_gap: bool) -> None:
        """Record a change of the TTL of a live key, whose mod revision is `revision`. A renewal is not recorded."""
        row = schema.ttl_record_row(revision, key)
        record = self._get(row)
        if change.ttl_ms and _last_set(record) == (change.ttl_ms, change.user):
            return

        if len(record.changes) == CHANGES_MAX:
            del record.changes[1]
            record.changes[1].follows_gap = marks_gap
        else:
            self.added_bytes += change.ByteSize()
            if not record.ByteSize():  # the row is new
                self.added_bytes += len(row)
        record.changes.append(change)
        self.rows[row] = self._encode(record)

    def expiry(self, key: bytes, ttl: bytes) -> bytes:
        """Return the record for the deletion of a key that has expired."""
        ttl_ms, user = self.current(key, ttl)
        return self._encode(TtlRecord(expired=True, ttl_ms=ttl_ms, user=user))


def _last_set(record: TtlRecord) -> tuple[int, str]:
    last: TtlChange | TtlRecord = record.changes[-1] if record.changes else record
    return last.ttl_ms, last.user
