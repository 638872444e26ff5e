"""Events: what happened at each revision. Watches catch up from here, and reads of old revisions find values here.

Apply encodes an event once. The same bytes are stored, sent to watchers and read back. Compaction does not remove
events, since the history needs them; that a watch may not begin before the compact revision is a rule of watch/.

A change is identified by its revision and its `sub`, which is its position within that revision.
"""

from typing import final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv
from kvstore.store.state.mvcc.history.records import first_known
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.store import MvccStore, Reader


@final
class AppliedEvent:
    """One change of one key. Never modified, since all watchers share it."""

    __slots__ = ("event", "is_delete", "key", "prev")

    def __init__(self, key: bytes, event: bytes, is_delete: bool, prev: bytes | None) -> None:
        self.key = key
        self.event = event  # the encoded mvccpb.Event, without prev_kv
        self.is_delete = is_delete
        self.prev = prev  # the encoded KeyValue before the change, or None if the key did not exist

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AppliedEvent) and self.event == other.event

    def __hash__(self) -> int:
        return hash(self.event)

    def __repr__(self) -> str:
        return f"AppliedEvent({'delete' if self.is_delete else 'put'} {self.key!r})"


@final
class RevisionEvents:
    """All events of one revision, in order of their sub-revisions."""

    __slots__ = ("events", "revision", "stored")

    def __init__(self, revision: int, events: list[AppliedEvent], stored: bool = False) -> None:
        self.revision = revision
        self.events = events
        # True after a big delete, whose events must be read from the store. `events` is then empty,
        # because it would otherwise hold hundreds of thousands of objects.
        self.stored = stored

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RevisionEvents) and self.revision == other.revision and self.events == other.events

    def __hash__(self) -> int:
        return hash(self.revision)

    def __repr__(self) -> str:
        return f"RevisionEvents({self.revision}, {self.events}{' stored' if self.stored else ''})"


def version_at(reader: Reader, key: bytes, revision: int, scan: Scan | None = None) -> tuple[int, int, bool] | None:
    """The newest change of `key` at or before `revision`, as (revision, sub, whether it is a deletion).

    Opening a scan costs more than the lookup. So many lookups share one `scan` of `versions` that covers their keys.
    """
    low = schema.version_from(key, revision)
    high = schema.version_end(schema.version_prefix(key))
    scan = scan or reader.scan(low, high)
    scan.narrow(low, high)
    rows = scan.rows(1)
    if not rows:
        return None
    row, change_kind = rows[0]
    _, changed_at, sub = schema.split_version(row)
    return changed_at, sub, change_kind == schema.TOMBSTONE


def kv_at(reader: Reader, key: bytes, revision: int, scan: Scan | None = None) -> bytes | None:
    """The encoded KeyValue of `key` as of `revision`; None if it did not exist then."""
    version = version_at(reader, key, revision, scan)
    if version is None:
        return None
    changed_at, sub, is_deletion = version
    if is_deletion:
        return None
    return stored_kv(reader, changed_at, sub)


def stored_kv(reader: Reader, revision: int, sub: int) -> bytes:
    event = reader.get(schema.event_row(revision, sub))
    assert event is not None, f"there is a version {revision}.{sub} without its event"
    return event_kv(event)


def has_prev_state(store: MvccStore, key: bytes, revision: int) -> bool:
    """Whether the store knows the state of `key` before `revision`. After a compaction, only the history can."""
    previous = revision - 1
    if previous >= store.compact_revision:
        return True
    if store.versions_missing_until:  # the index of compacted revisions is being rebuilt
        return False
    # Before these revisions, the newest version that is left need not be the previous one.
    return previous >= max(store.pruned.at(key), first_known(store))


def prev_kv(store: MvccStore, key: bytes, revision: int, scan: Scan | None = None) -> bytes | None:
    """The encoded KeyValue of `key` before `revision`; None if there was none, or if the history lacks it."""
    return kv_at(store, key, revision - 1, scan) if has_prev_state(store, key, revision) else None
