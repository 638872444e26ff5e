"""TtlOverlay: the TTLs of keys, with uncommitted changes laid over the stored ones.

A TTL has two rows, which are written and removed together. Times are in nanoseconds.

    stored TTL     KEY -> deadline, mod revision     when this key expires
    deadline row   DEADLINE KEY                      which keys expire next

A TTL is *cancelled* once its key no longer has that mod revision. Its rows then remain for a while.
"""

from typing import Final, final

from rocksdict import WriteBatch

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.ttls import NEVER, Deadlines, deadline_row, total_ttl_bytes, ttl_bytes, ttl_rows

_SEARCHED_TTLS_MAX: Final = 1000


@final
class TtlOverlay:
    """Collects changes until `write` adds them to a batch."""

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

    def may_have_any(self, low: bytes, high: bytes | None) -> bool:
        """Whether a key of [low, high) may have a TTL. With many changed TTLs, finding out would take too long."""
        if len(self._changed_ttls) > _SEARCHED_TTLS_MAX or self._engine.scan(*ttl_rows(low, high)).keys(1):
            return True
        return any(contains(low, high, key) for key in self._changed_ttls)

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
        self.removed_bytes += total_ttl_bytes(keys)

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
        if self._changed_deadline_rows:
            self._committed_deadlines.apply_changes(self._changed_deadline_rows, self._created)
