"""Reads what the history knows about TTLs. ../group/ttl_records.py writes these rows.

A put with a TTL has a TtlRecord, and so does the deletion of an expired key. A later change of the TTL creates no
revision, so it is appended to the `changes` of the put's record. Once there are CHANGES_MAX of them, each new change
pushes out the second oldest. The change after the dropped ones is flagged with `follows_gap`.
"""

from kvstore.pb.history_pb2 import TtlChange, TtlRecord
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, is_delete
from kvstore.store.state.mvcc.history.time_corrections import date_of, read_corrections
from kvstore.store.state.mvcc.store import EngineReader, MvccStore


def record_of(reader: EngineReader, revision: int, event: bytes) -> TtlRecord | None:
    """Return the TTL record of a stored event, or None if it has none."""
    if not reader.has_ttl_records():
        return None
    row = reader.get(schema.ttl_record_row(revision, event_key(event)))
    if row is None:
        return None
    record = TtlRecord.FromString(row)
    # If a txn puts and deletes the same key, both events share this row. Check that the record is for this event.
    return record if record.expired == is_delete(event) else None


def event_fields(record: TtlRecord | None) -> bytes:
    """Encode the fields that kvstore adds to etcd's Event. Unlike the rest of a TTL record, they never change."""
    if record is None:
        return b""
    return Event(expired=record.expired, ttl_ms=record.ttl_ms, ttl_user=record.user).SerializeToString()


def dated_changes(reader: EngineReader, record: TtlRecord) -> list[TtlChange]:
    """Return copies of the record's changes, whose times are corrected for known errors of the log's clock."""
    changes: list[TtlChange] = []
    for change in record.changes:
        dated = TtlChange()
        dated.CopyFrom(change)
        # The change was made after `change.revision`, so it gets the clock corrections of the next revision.
        dated.time = date_of(read_corrections(reader), change.revision + 1, change.time)
        changes.append(dated)
    return changes


def ttl_at(store: MvccStore, kv: KeyValue, revision: int, time: int) -> int | None:
    """Return the TTL that was last set for `kv`, in milliseconds: 0 if it had none, and None if that is unknown.

    TTL changes made after `revision` are ignored. If `time` is not 0, changes made after `time` are ignored too.
    """
    record = TtlRecord.FromString(store.get(schema.ttl_record_row(kv.mod_revision, kv.key)) or b"")
    changes = dated_changes(store, record)
    for change in reversed(changes):
        if _is_at_or_before(change, revision, time):
            return change.ttl_ms
        oldest = changes[0]
        if change.follows_gap and _is_at_or_before(oldest, revision, time):
            return None  # the TTL may have been set by one of the changes that the record has dropped

    # No change applies, so the TTL is that of the put.
    return record.ttl_ms if _was_ttl_recorded(store, kv.mod_revision) else None


def _was_ttl_recorded(store: MvccStore, revision: int) -> bool:
    """Whether a put with a TTL at this revision got a record. Those below levels.TRANSACTIONS got none."""
    last_unrecorded_revision = int.from_bytes(store.get(schema.TTLS_UNRECORDED) or b"", "big")
    return revision > last_unrecorded_revision


def _is_at_or_before(change: TtlChange, revision: int, time: int) -> bool:
    """Whether the change was made at or before `revision`, and at or before `time` unless that is 0."""
    if time and change.time > time:
        return False
    return change.revision <= revision
