"""Reads what the history knows about TTLs. ../ttls.py describes the rows and writes them."""

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, is_delete
from kvstore.mvcc.history.time_corrections import date_of, read_corrections
from kvstore.mvcc.store import EngineReader, MvccStore
from kvstore.pb.history_pb2 import TtlChange, TtlRecord
from kvstore.pb.kv_pb2 import Event, KeyValue


def record_of(reader: EngineReader, revision: int, event: bytes) -> TtlRecord | None:
    """Return the TTL record of a stored event, or None if no TTL concerns the event."""
    row = reader.get(schema.ttl_record_row(revision, event_key(event))) if reader.has_ttl_records() else None
    if row is None:
        return None
    record = TtlRecord.FromString(row)
    # A txn's put and delete of one key share this row, so check that the record is for this kind of event.
    return record if record.expired == is_delete(event) else None


def event_fields(record: TtlRecord | None) -> bytes:
    """Encode the fields that kvstore adds to etcd's Event. Unlike the rest of a TTL record, they never change."""
    if record is None:
        return b""
    return Event(expired=record.expired, ttl_ms=record.ttl_ms, ttl_user=record.user).SerializeToString()


def dated_changes(reader: EngineReader, record: TtlRecord) -> list[TtlChange]:
    """Convert the times of the record's changes from log time to cluster time, and return the changes."""
    for change in record.changes:
        change.time = date_of(read_corrections(reader), change.revision + 1, change.time)
    return list(record.changes)


def ttl_at(store: MvccStore, kv: KeyValue, revision: int, time: int) -> int | None:
    """Return the TTL that was last set for `kv`, in milliseconds: 0 if it had none, and None if that is unknown.

    A change of the TTL counts if the store was at `revision` or earlier when it was made. If `time` is not 0, the
    change must also be no later than `time`.
    """
    record = TtlRecord.FromString(store.get(schema.ttl_record_row(kv.mod_revision, kv.key)) or b"")
    for change in reversed(dated_changes(store, record)):
        if change.revision <= revision and (not time or change.time <= time):
            return change.ttl_ms
    unrecorded = int.from_bytes(store.get(schema.TTLS_UNRECORDED) or b"", "big")
    if store.feature_level == schema.LEVEL_WRITES or kv.mod_revision <= unrecorded:  # no TTLs exist before LEVEL_WRITES
        return None
    return record.ttl_ms
