"""The rows of TTLs on keys. A deadline is a log time, the replicated clock of log entries, in nanoseconds.

    stored TTL     x KEY          -> deadline, mod revision   when this key expires
    deadline row   t DEADLINE KEY -> ""                       which keys expire next
    TTL record     y REVISION KEY -> TtlRecord                who set which TTL, for the history

A TTL counts only while its key has that mod revision. So every put or delete cancels it without touching these rows. A
stored TTL and its deadline row are always written and removed together, and a key has at most one such pair.

A TTL record belongs to the history of one change, and is pruned with it. Applying an entry reads only the records of
live keys, which no member has pruned.

A *write group* is the uncommitted changes of some log entries.
"""

from typing import Final, final

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.engine import Engine
from kvstore.pb.history_pb2 import TtlChange, TtlRecord
from kvstore.pb.kv_pb2 import KeyValue

MILLISECOND: Final = 1_000_000
NEVER: Final = 1 << 63  # later than every deadline
LOOK_AHEAD_NS: Final = 1_000_000_000  # how far beyond the present a search for the next deadline scans
CHANGES_MAX: Final = 8  # maximum number of TTL changes per record; the first and the most recent ones are kept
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


def deadline_in(stored_ttl: bytes | None, kv: bytes) -> int:
    """Return when the encoded KeyValue expires, or NEVER if its key has no TTL or has changed since it got one."""
    if stored_ttl is None:
        return NEVER
    deadline, revision = schema.unpack_pair(stored_ttl)
    return deadline if revision == KeyValue.FromString(kv).mod_revision else NEVER


@final
class Deadlines:
    """Tracks the earliest stored deadline, so that requests can skip TTL lookups when no key has expired.

    It also keeps scans from stepping over the same deleted rows again. It is an optimization and affects no result.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        first_rows = engine.scan(schema.DEADLINE, schema.after(schema.DEADLINE)).keys(1)
        self.is_used = bool(first_rows)  # False if the store has no TTL
        # False if the store has no TTL record.
        self.has_records = bool(engine.scan(schema.ttl_record_row(0), schema.after(schema.TTL_RECORD)).keys(1))
        # No deadline is stored before this row key.
        self.scan_start = first_rows[0] if first_rows else deadline_row(NEVER)
        self._earliest, _ = split_deadline(self.scan_start)
        self._starts_at_stored_row = True  # False if `scan_start` may be earlier than the first stored deadline
        # How many keys have been given a TTL since the store was opened. The leader uses this count to choose how fast
        # it deletes expired keys.
        self.created = 0

    def earliest(self, now: int) -> int:
        """Return the earliest deadline if it has passed, or else a time between `now` and that deadline.

        If the first deadline row has been removed, this searches for the next one and moves `scan_start` forward.
        """
        if self._earliest <= now and not self._starts_at_stored_row:
            end = deadline_row(now + LOOK_AHEAD_NS)
            first_rows = self._engine.scan(self.scan_start, end).keys(1)
            if first_rows:
                self._move_scan_start(first_rows[0], is_stored_row=True)
            else:
                self._move_scan_start(end, is_stored_row=False)
        return self._earliest

    def _move_scan_start(self, scan_start: bytes, is_stored_row: bool) -> None:
        self.scan_start = scan_start
        self._earliest, _ = split_deadline(scan_start)
        self._starts_at_stored_row = is_stored_row

    def apply_changes(self, rows: dict[bytes, bool]) -> None:
        """Update the earliest deadline after a commit. `rows` maps deadline rows to True (added) or False (removed)."""
        for row, is_added in rows.items():
            if is_added and row < self.scan_start:
                self.is_used = True
                self._move_scan_start(row, is_stored_row=True)
            elif row == self.scan_start:
                self._starts_at_stored_row = is_added  # after a removal, `earliest` searches for the new first row


@final
class TtlChanges:
    """The TTLs as a write group sees and changes them."""

    def __init__(self, engine: Engine, committed_deadlines: Deadlines) -> None:
        self._engine = engine
        self._committed_deadlines = committed_deadlines
        self._changed_ttls: dict[bytes, bytes | None] = {}  # key -> its new encoded TTL, or None if the TTL was removed
        self._changed_deadline_rows: dict[bytes, bool] = {}  # True if the row was added, False if it was removed
        self._earliest = NEVER  # the earliest of the added deadlines
        self._created = 0  # how many keys without a TTL have been given one
        # The sizes of the added and of the removed TTL rows, as the quota counts them.
        self.added_bytes = 0
        self.removed_bytes = 0

    def get(self, key: bytes) -> bytes | None:
        """Return the key's stored TTL (its encoded deadline and mod revision), or None if it has none."""
        if key in self._changed_ttls:
            return self._changed_ttls[key]
        return self._engine.get(schema.TTL + key) if self._committed_deadlines.is_used else None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return `get` of each key, read in one batch for speed."""
        stored = self._engine.get_uncached([schema.TTL + key for key in keys])
        if not self._changed_ttls:
            return stored
        return [self._changed_ttls.get(key, stored_ttl) for key, stored_ttl in zip(keys, stored, strict=True)]

    def may_be_due(self, now: int) -> bool:
        """Whether any deadline has passed. That deadline may belong to a cancelled TTL, so perhaps no key expires."""
        return self._earliest <= now or self._committed_deadlines.earliest(now) <= now

    def set(self, key: bytes, deadline: int, revision: int) -> None:
        """Make the key expire at `deadline`. The TTL applies only while the key's mod revision is `revision`."""
        old_stored_ttl = self.get(key)
        old_deadline = NEVER
        if old_stored_ttl is not None:
            old_deadline, _ = schema.unpack_pair(old_stored_ttl)
        self._changed_ttls[key] = schema.pack_pair(deadline, revision)
        if old_deadline == deadline:
            return

        if old_stored_ttl is None:
            self.added_bytes += ttl_bytes(key)
            self._created += 1
        else:
            self._changed_deadline_rows[deadline_row(old_deadline, key)] = False
        self._changed_deadline_rows[deadline_row(deadline, key)] = True
        self._earliest = min(self._earliest, deadline)

    def remove(self, key: bytes, stored_ttl: bytes | None) -> None:
        """Remove the rows of a key's TTL, if it has any. `stored_ttl` is what get(key) returns now."""
        if stored_ttl is not None:
            self._changed_ttls[key] = None
            deadline, _ = schema.unpack_pair(stored_ttl)
            self._changed_deadline_rows[deadline_row(deadline, key)] = False
            self.removed_bytes += ttl_bytes(key)

    def due(self, now: int, count: int) -> list[bytes]:
        """Return the rows of the first `count` deadlines that have passed. Some may belong to cancelled TTLs."""
        end = deadline_row(now + 1)
        changed = self._changed_deadline_rows
        scan = self._engine.scan(self._committed_deadlines.scan_start, end)
        rows: list[bytes] = []
        while len(rows) < count and not scan.done:
            rows += [row for row in scan.keys(count) if row not in changed]
        rows += [row for row, is_added in changed.items() if is_added and row < end]
        return sorted(rows)[:count]

    def remove_due(self, rows: list[bytes], keys: list[bytes]) -> None:
        """Like `remove`, but takes deadline rows returned by `due`, and the corresponding keys."""
        self._changed_ttls.update(dict.fromkeys(keys, None))
        self._changed_deadline_rows.update(dict.fromkeys(rows, False))
        self.removed_bytes += _ROWS_BYTES * len(keys) + 2 * sum(map(len, keys))  # the sum of their `ttl_bytes`

    def write(self, batch: WriteBatch) -> None:
        for key, stored_ttl in self._changed_ttls.items():
            if stored_ttl is None:
                batch.delete(schema.TTL + key)
            else:
                batch.put(schema.TTL + key, stored_ttl)
        for row, is_added in self._changed_deadline_rows.items():
            if is_added:
                batch.put(row, b"")
            else:
                batch.delete(row)

    def committed(self) -> None:
        """Update the store's `Deadlines`. Call this once the batch is written."""
        self._committed_deadlines.apply_changes(self._changed_deadline_rows)
        self._committed_deadlines.created += self._created


@final
class TtlRecords:
    """The records that keep TTLs in the history, including a write group's uncommitted changes."""

    def __init__(self, engine: Engine, committed_deadlines: Deadlines) -> None:
        self._engine = engine
        self._committed_deadlines = committed_deadlines
        self.rows: dict[bytes, bytes] = {}
        self.added_bytes = 0

    def _get(self, row: bytes) -> TtlRecord:
        """Return the uncommitted record, or else the stored one, or else an empty one."""
        return TtlRecord.FromString(self.rows.get(row) or self._engine.get(row) or b"")

    def _encode_for_writing(self, record: TtlRecord) -> bytes:
        """Encode a record, and note that readers of the store must look for records from now on."""
        self._committed_deadlines.has_records = True
        return record.SerializeToString()

    def current(self, key: bytes, stored_ttl: bytes) -> tuple[int, str]:
        """Return the duration in milliseconds of a live key's TTL, and the user who set it."""
        _, revision = schema.unpack_pair(stored_ttl)
        return _newest_ttl_and_user(self._get(schema.ttl_record_row(revision, key)))

    def add_put(self, key: bytes, revision: int, ttl_ms: int, user: str) -> None:
        row = schema.ttl_record_row(revision, key)
        self.rows[row] = self._encode_for_writing(TtlRecord(ttl_ms=ttl_ms, user=user))
        self.added_bytes += len(row) + len(self.rows[row])

    def add_change(self, key: bytes, revision: int, change: TtlChange, *, marks_gap: bool) -> None:
        """Record a change of the TTL of a live key, whose mod revision is `revision`. A renewal is not recorded.

        A full record drops a change to make room. `marks_gap` says whether to flag the change after the dropped one,
        which older feature levels do not.
        """
        row = schema.ttl_record_row(revision, key)
        record = self._get(row)
        removes_ttl = change.ttl_ms == 0
        is_renewal = not removes_ttl and _newest_ttl_and_user(record) == (change.ttl_ms, change.user)
        if is_renewal:
            return

        if len(record.changes) == CHANGES_MAX:
            # The first change always stays, so drop the second. Its successor then takes the position 1.
            del record.changes[1]
            record.changes[1].follows_gap = marks_gap
        else:
            self.added_bytes += change.ByteSize()
            if not record.ByteSize():  # the row is new
                self.added_bytes += len(row)
        record.changes.append(change)
        self.rows[row] = self._encode_for_writing(record)

    def expiry(self, key: bytes, stored_ttl: bytes) -> bytes:
        """Return the record for the deletion of a key that has expired."""
        ttl_ms, user = self.current(key, stored_ttl)
        return self._encode_for_writing(TtlRecord(expired=True, ttl_ms=ttl_ms, user=user))


def _newest_ttl_and_user(record: TtlRecord) -> tuple[int, str]:
    """Return the TTL in milliseconds and the user of the newest change, or those of the put if there is no change."""
    last: TtlChange | TtlRecord = record.changes[-1] if record.changes else record
    return last.ttl_ms, last.user
