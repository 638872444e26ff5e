"""Validates and loads the keys of a snapshot file, with their history and TTLs. Invalid data raises BboltError.

The file has one row for each change, in the order of revisions. `sub` is a change's position within its revision. In
the store, a change becomes up to three rows:

    event      the change itself, by revision
    version    an index of the changes by key
    latest     the key's current state, which later changes overwrite
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.common import levels
from kvstore.operations.backup.etcd import schema as etcd_schema
from kvstore.operations.backup.etcd import ttls
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.loading.rows import SnapshotSource, StoreWriter, not_a
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.encoding import ERASED_TAIL, decoded, delete_event, put_event
from kvstore.store.state.mvcc.live import KEY_BYTES
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.ttls import ttl_bytes
from raft.varint import varint

_CHUNK: Final = 1024
_ROW_BYTES: Final = 40  # approximate storage overhead per change, on top of its key and value

_Change = tuple[bytes, bytes, int, int, bool]  # a row, its value, and what `split_revision` makes of the row


@dataclass(slots=True)
class LoadedChanges:
    newest_revision: int = REVISION_EMPTY
    base_bytes: int = 0  # the size of all keys at the compact revision
    written_bytes: int = 0  # the size of the changes since then


class LiveKeys(NamedTuple):
    key_count: int
    size: int


def load_changes(source: SnapshotSource, writer: StoreWriter, compact_revision: int) -> LoadedChanges:
    loaded = LoadedChanges()
    previous_position = (0, 0)
    for page in source.pages(etcd_schema.KEY):
        changes = []
        for row, value in page:
            revision, sub, is_tombstone = etcd_schema.split_revision(row)
            if (position := (revision, sub)) <= previous_position:
                raise BboltError(f"there are two rows for revision {revision}.{sub}")
            previous_position = position

            if revision > compact_revision:
                row_keys_bytes = 2 * len(row)  # an estimate for the event and the version
                loaded.written_bytes += row_keys_bytes + len(value) + _ROW_BYTES
            elif not is_tombstone:
                loaded.base_bytes += len(value) + KEY_BYTES

            if value or revision > compact_revision:  # etcdutl's --bump-revision leaves an empty placeholder
                changes.append((row, value, revision, sub, is_tombstone))
        loaded.newest_revision = revision
        _write_changes(writer, changes, are_latest=True)
    return loaded


def load_topic_messages(
    source: SnapshotSource, writer: StoreWriter, meta: dict[bytes, bytes], compact_revision: int
) -> None:
    """Load the messages that are older than the compact revision into the history."""
    if meta.get(etcd_schema.MESSAGES_COMPACTION) != etcd_schema.pack_u64(compact_revision):
        # etcd has compacted this database since kvstore saved the messages, and may have dropped later deletions of
        # their keys. Loading the messages could then bring deleted keys back.
        return
    for row, value in source.rows(etcd_schema.MESSAGES):
        revision, sub, is_tombstone = etcd_schema.split_revision(row)
        if revision > compact_revision:
            raise BboltError(f"the message of revision {revision}.{sub} is after the compact revision")
        _write_changes(writer, [(row, value, revision, sub, is_tombstone)], are_latest=False)


def load_ttls(source: SnapshotSource, writer: StoreWriter) -> int:
    """Load the TTLs of keys, and return their size for the quota."""
    size = 0
    for key, ttl_rows in ttls.store_rows(value for _, value in source.rows(etcd_schema.TTLS)):
        size += ttl_bytes(key)
        for row, value in ttl_rows:
            writer.put(row, value)
    if size and writer.format < store_schema.LEVEL_FORMATS[levels.WRITES]:
        raise BboltError("it has TTLs, but not the feature level that they need")
    return size


def bind_leases(writer: StoreWriter, leases: set[int]) -> LiveKeys:
    """Scan the stored keys to index them by their leases, and return the totals of that scan."""
    count = 0
    size = 0
    scan = writer.store.scan(*store_schema.latest_rows(b"", None))
    while chunk := scan.rows(_CHUNK):
        count += len(chunk)
        kvs = [kv for _, kv in chunk]
        size += sum(map(len, kvs)) + len(kvs) * KEY_BYTES
        for kv in decoded(kvs) if leases else ():
            if kv.lease in leases:
                writer.put(store_schema.leased_row(kv.lease, kv.key), b"")
    return LiveKeys(count, size)


def _write_changes(writer: StoreWriter, changes: list[_Change], *, are_latest: bool) -> None:
    """Store a few events in the history. If `are_latest` is true, also make each the current state of its key."""
    put = writer.batch.put
    size = 0
    kv = KeyValue()  # reused, since making a message costs as much as parsing it
    for row, value, revision, sub, is_tombstone in changes:
        try:
            kv.ParseFromString(value)
        except DecodeError as error:
            raise not_a(KeyValue, row) from error
        key = kv.key
        if not key:
            raise BboltError(f"revision {revision}.{sub} has no key")
        size += 2 * (len(value) + _ROW_BYTES)

        event_row = store_schema.event_row(revision, sub)
        if is_tombstone:
            put(event_row, delete_event(key, varint(revision)))
            put(store_schema.version_key(key, revision, sub), store_schema.TOMBSTONE)
            if are_latest:
                writer.batch.delete(store_schema.LATEST + key)
            continue

        erased_flag = b""
        if kv.erased:
            kv.erased = False
            erased_flag = b"" if kv.value else ERASED_TAIL
        encoded = _encoded_put(kv, revision, sub)
        put(event_row, put_event(encoded + erased_flag))
        put(store_schema.version_key(key, revision, sub), store_schema.PUT)
        if are_latest and len(encoded) < store_schema.LARGE_BYTES:
            put(store_schema.LATEST + key, encoded)
        elif are_latest:
            put(store_schema.LATEST + key, event_row)  # a large value is stored only in its event
            writer.raise_format(store_schema.FORMAT_LARGE_VALUES)
    writer.count(size)


def _encoded_put(kv: KeyValue, revision: int, sub: int) -> bytes:
    is_in_range = 0 < kv.create_revision <= revision and 0 < kv.version <= store_schema.RESTORED_REVISION_MAX
    if kv.mod_revision != revision or not is_in_range:
        raise BboltError(
            f"the key in the row of revision {revision}.{sub} has mod revision {kv.mod_revision}, "
            f"create revision {kv.create_revision} and version {kv.version}"
        )
    kv.DiscardUnknownFields()
    return kv.SerializeToString()
