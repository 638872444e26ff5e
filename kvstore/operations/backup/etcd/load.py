"""Builds the initial state of a new cluster from a snapshot file of etcd or kvstore.

Every member of the new cluster loads the same file and gets the same rows. These rows did not come from log entries, so
the state is given a fixed applied index and term (INDEX and TERM). Every member's log begins after that index.

The file is read once, in the order of revisions, so that later rows of a key replace earlier ones. Everything in the
file is validated like a client's request and encoded again, because the member later trusts its store.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.common import levels
from kvstore.operations.backup.etcd import schema as etcd_schema
from kvstore.operations.backup.etcd.bbolt.reader import BboltError, BboltReader
from kvstore.operations.backup.etcd.file import OnProgress
from kvstore.operations.backup.etcd.loading import keys, tables
from kvstore.operations.backup.etcd.loading.rows import SnapshotSource, StoreWriter
from kvstore.pb.command_pb2 import EntryRecord
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.live import LEASE_BYTES, LiveBytes
from kvstore.store.state.mvcc.meta_rows import StateRow
from kvstore.store.state.mvcc.store import MvccStore

INDEX: Final = 1
TERM: Final = 1


@dataclass(frozen=True, slots=True)
class Loaded:
    revision: int
    compact_revision: int
    keys: int
    leases: int
    has_more_keys: bool = False  # whether counting stopped early, so that `keys` is a lower bound
    lacks_policy: bool = False  # whether the source is a snapshot without a retention policy


def load(reader: BboltReader, store: MvccStore, bump: int, on_progress: OnProgress) -> Loaded:
    """Fill an empty store from a snapshot file. This blocks, and the caller must flush the store afterwards.

    bump: by how much to raise the revision. If not 0, everything up to the new revision is marked as compacted.

    Raises BboltError, StoreError or OSError, after which the store is unusable.
    """
    source = SnapshotSource(reader, on_progress)
    writer = StoreWriter(store)
    tables.load_auth(source, writer)
    tables.load_alarms(source, writer)
    meta = dict(source.rows(etcd_schema.META))
    compact_revision = _compact_revision(meta)
    leases = tables.load_leases(source, writer)
    tables.load_tasks(source, writer)
    tables.load_feature_level(meta, writer)
    tables.load_origin(meta, writer)
    tables.load_worker_permission_rule(meta, writer)
    tables.load_quotas(meta, writer)
    tables.load_retention(meta, writer, compact_revision)

    changes = keys.load_changes(source, writer, compact_revision)
    keys.load_topic_messages(source, writer, meta, compact_revision)
    ttls_bytes = keys.load_ttls(source, writer)  # needs the feature level
    writer.write_batch()  # the next step reads the keys back from the store
    live_keys = keys.bind_leases(writer, leases)

    file_revision = max(changes.newest_revision, compact_revision)
    revision = file_revision + bump
    if bump:
        compact_revision = revision
    if revision > store_schema.RESTORED_REVISION_MAX:
        raise BboltError(f"revision {revision} is too large")

    expiry_bytes = ttls_bytes + len(leases) * LEASE_BYTES
    sizes = _quota_sizes(changes, live_keys.size, expiry_bytes, is_compacted=bump > 0)
    _commit(writer, sizes, revision, compact_revision, file_revision)
    return Loaded(
        revision, compact_revision, live_keys.key_count, len(leases), lacks_policy=etcd_schema.HISTORY not in meta
    )


def _compact_revision(meta: dict[bytes, bytes]) -> int:
    """Return the revision of etcd's last requested compaction, whether or not it had finished."""
    # etcd accepts a compaction to revision 0, and records it.
    not_compacted = etcd_schema.revision_row(revision=0, sub=0)
    newest = 0
    for name in (etcd_schema.SCHEDULED_COMPACTION, etcd_schema.FINISHED_COMPACTION):
        row = meta.get(name, not_compacted)
        if row != not_compacted:
            revision, _, _ = etcd_schema.split_revision(row)
            newest = max(newest, revision)
    return newest


def _quota_sizes(changes: keys.LoadedChanges, keys_bytes: int, expiry_bytes: int, *, is_compacted: bool) -> LiveBytes:
    """Return the sizes that the storage quota needs: now, and at the compact revision (`base_keys`)."""
    live_bytes = keys_bytes + expiry_bytes
    if is_compacted:
        return LiveBytes(keys=live_bytes, base_keys=live_bytes)
    return LiveBytes(keys=live_bytes, written=changes.written_bytes, base_keys=changes.base_bytes + expiry_bytes)


def _commit(writer: StoreWriter, sizes: LiveBytes, revision: int, compact_revision: int, file_revision: int) -> None:
    """Commit the last batch, together with the rows that describe the loaded state."""
    batch = writer.batch
    sizes.put(batch, before=LiveBytes(), revision=revision)

    # This row tells readers of the history that the authors and times of the loaded revisions are unknown.
    record = EntryRecord(index=INDEX, term=TERM)
    if writer.format >= store_schema.LEVEL_FORMATS[levels.EVENTS]:  # earlier releases must restore the same rows
        record.file_revision = file_revision
    batch.put(store_schema.record_row(revision), record.SerializeToString(deterministic=True))

    # The file has no history of TTLs, so note up to which revision it is missing. With an older store format, this row
    # is written later, when the feature level is raised.
    if writer.format >= store_schema.LEVEL_FORMATS[levels.TRANSACTIONS]:
        batch.put(store_schema.TTLS_UNRECORDED, store_schema.pack_u64(revision))
    writer.store.commit(batch, StateRow(INDEX, TERM, revision, compact_revision))
