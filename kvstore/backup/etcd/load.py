"""Builds the initial state of a new cluster from a snapshot file of etcd or kvstore.

Every member of the new cluster loads the same file and gets the same rows. These rows did not come from log entries, so
the state is given a fixed applied index and term (INDEX and TERM). Every member's log begins after that index.

The file is read once, in the order of revisions, so that later rows of a key replace earlier ones. Everything in the
file is validated like a client's request and encoded again, because the member later trusts its store.

`schema` names the buckets (tables) and rows of etcd's file, and `store_schema` names the rows of the store.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from struct import error as StructError
from typing import Final, TypeVar, final

from google.protobuf.message import DecodeError, Message

from kvstore.auth.table import ROOT, STATE_ROW, WORKERS_NEED_WRITE_ROW, AuthTable, role_row, user_row
from kvstore.backup.etcd import schema, ttls
from kvstore.backup.etcd.bbolt.reader import BboltError, BboltReader
from kvstore.backup.etcd.file import OnProgress
from kvstore.backup.etcd.quotas import quota_rows
from kvstore.mvcc import schema as store_schema
from kvstore.mvcc.encoding import ERASED_TAIL, delete_event, key_value, put_event
from kvstore.mvcc.leases import LeaseRow, lease_of
from kvstore.mvcc.live import KEY_BYTES, LEASE_BYTES, LiveBytes
from kvstore.mvcc.store import REVISION_EMPTY, MvccStore, StateRow
from kvstore.mvcc.ttls import ttl_bytes
from kvstore.pb.auth_pb2 import Role, User
from kvstore.pb.command_pb2 import EntryRecord, HistoryState
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.lease_pb2 import Lease
from kvstore.pb.quota_pb2 import ListQuotasResponse
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmType
from kvstore.state.cluster.alarms import alarm_row
from kvstore.state.tasks.ledger.assignment import TOTALS, Ledger
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.totals import count_totals
from raft.varint import varint

INDEX: Final = 1
TERM: Final = 1
TTL_MAX: Final = 9_000_000_000  # the same limit as etcd's
_BATCH_BYTES: Final = 1 << 20
_CHUNK: Final = 1024
_ROW_BYTES: Final = 40  # approximate storage overhead per change, on top of its key and value

M = TypeVar("M", bound=Message)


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
    return _Loading(reader, store, on_progress).run(bump)


def _compact_revision(meta: dict[bytes, bytes]) -> int:
    """Return the revision of etcd's last requested compaction, whether or not it had finished."""
    not_compacted = schema.revision_row(revision=0, sub=0)  # etcd accepts a compaction to revision 0, and records it
    newest = 0
    for name in (schema.SCHEDULED_COMPACTION, schema.FINISHED_COMPACTION):
        row = meta.get(name, not_compacted)
        if row != not_compacted:
            revision, _, _ = schema.split_revision(row)
            newest = max(newest, revision)
    return newest


@final
class _Loading:
    """Copies the buckets of one snapshot file into a store."""

    def __init__(self, reader: BboltReader, store: MvccStore, on_progress: OnProgress) -> None:
        self._reader = reader
        self._store = store
        self._on_progress = on_progress
        self._batch = store.engine.batch()
        self._batch_bytes = 0
        self._leases: set[int] = set()
        self._format = store_schema.FORMAT_INITIAL
        self._newest_revision = REVISION_EMPTY
        # For the quota: the size of all keys at the compact revision, and the bytes written since.
        self._base_bytes = 0
        self._written_bytes = 0

    def run(self, bump: int) -> Loaded:
        self._load_auth()
        self._load_alarms()
        meta = dict(self._bucket_rows(schema.META))
        compact_revision = _compact_revision(meta)
        self._load_leases()
        self._load_tasks()
        self._load_feature_level(meta)
        if schema.WORKERS_NEED_WRITE in meta:
            self._put(store_schema.AUTH + WORKERS_NEED_WRITE_ROW, b"")
        quotas = _parsed(ListQuotasResponse, schema.QUOTAS, meta.get(schema.QUOTAS, b""))
        for row, value in quota_rows(quotas):
            self._put(row, value)

        self._load_history(meta, compact_revision)
        self._load_keys(compact_revision)
        self._load_messages(meta, compact_revision)
        ttls_bytes = self._load_ttls()
        self._write_batch()  # the next step reads the keys back from the store
        key_count, keys_bytes = self._bind_leases()

        revision = max(self._newest_revision, compact_revision)
        if bump:
            revision += bump
            compact_revision = revision
        if revision > store_schema.RESTORED_REVISION_MAX:
            raise BboltError(f"revision {revision} is too large")

        self._put_quota_sizes(keys_bytes + ttls_bytes, revision, is_compacted=bump > 0)
        # This row tells readers of the history that the authors and times of the loaded revisions are unknown.
        record = EntryRecord(index=INDEX, term=TERM)
        self._batch.put(store_schema.record_row(revision), record.SerializeToString(deterministic=True))
        # The file has no history of TTLs, so note up to which revision it is missing. With an older store format, this
        # row is written later, when the feature level is raised.
        if self._format >= store_schema.FORMAT_TRANSACTIONS:
            self._batch.put(store_schema.TTLS_UNRECORDED, store_schema.pack_u64(revision))
        self._store.commit(self._batch, StateRow(INDEX, TERM, revision, compact_revision))
        return Loaded(revision, compact_revision, key_count, len(self._leases), lacks_policy=schema.HISTORY not in meta)

    def _bucket_rows(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        for page in self._reader.rows(bucket):
            yield from page
            self._on_progress(sum([len(key) + len(value) for key, value in page]))

    def _load_auth(self) -> None:
        users = {_name(row): _parsed(User, row, value) for row, value in self._bucket_rows(schema.AUTH_USERS)}
        roles = {_name(row): _parsed(Role, row, value) for row, value in self._bucket_rows(schema.AUTH_ROLES)}
        names = [(name, user.name) for name, user in users.items()]
        names += [(name, role.name) for name, role in roles.items()]
        for row_name, own_name in names:
            if own_name != row_name.encode():
                raise BboltError(f"the user or role in row {row_name!r} has the name {own_name[:64]!r}")

        state = dict(self._bucket_rows(schema.AUTH))
        enabled = state.get(schema.AUTH_ENABLED, b"\0")
        revision = schema.split_u64(schema.AUTH_REVISION, state.get(schema.AUTH_REVISION, schema.pack_u64(1)))
        if enabled not in (b"\0", b"\1") or not 0 < revision <= schema.NUMBER_MAX:
            raise BboltError(f"invalid auth state: enabled is {enabled[:64]!r}, revision is {revision}")
        table = AuthTable(enabled == b"\1", revision, users, roles)
        if table.enabled and not table.is_root(ROOT):
            raise BboltError("authentication is on, but there is no user `root` with the role `root`")

        for name, user in users.items():
            self._put(store_schema.AUTH + user_row(name), user.SerializeToString(deterministic=True))
        for name, role in roles.items():
            self._put(store_schema.AUTH + role_row(name), role.SerializeToString(deterministic=True))
        self._put(store_schema.AUTH + STATE_ROW, table.state_row())

    def _load_alarms(self) -> None:
        """Load the alarms, which survive a restore as they do in etcd."""
        for row, _ in self._bucket_rows(schema.ALARM):
            alarm = _parsed(AlarmMember, row, row)  # etcd stores an alarm in the row's key
            if alarm.alarm not in (AlarmType.NOSPACE, AlarmType.CORRUPT):
                raise BboltError(f"there is an alarm of the unknown type {alarm.alarm}")
            self._put(alarm_row(alarm), b"")

    def _put_quota_sizes(self, keys_bytes: int, revision: int, *, is_compacted: bool) -> None:
        """Store the size of the live data, which counts towards the quota (mvcc/live.py).

        The size at the compact revision is stored too, because the snapshot file has the keys as of that revision.
        """
        live_bytes = keys_bytes + len(self._leases) * LEASE_BYTES
        if is_compacted:
            live = LiveBytes(keys=live_bytes, base_keys=live_bytes)
        else:
            base_bytes = self._base_bytes + len(self._leases) * LEASE_BYTES
            live = LiveBytes(keys=live_bytes, written=self._written_bytes, base_keys=base_bytes)
        live.put(self._batch, before=LiveBytes(), revision=revision)

    def _load_leases(self) -> None:
        for row, value in self._bucket_rows(schema.LEASE):
            lease = _parsed(Lease, row, value)
            if row != schema.lease_row(lease.ID) or not lease.ID:
                raise BboltError(f"the lease in row {row.hex()} has the id {lease.ID:x}")
            if not 0 < lease.TTL <= TTL_MAX or not 0 <= lease.RemainingTTL <= lease.TTL:
                raise BboltError(f"lease {lease.ID:x} has a TTL of {lease.TTL} s, with {lease.RemainingTTL} s left")
            self._leases.add(lease.ID)
            self._put(store_schema.lease_row(lease.ID), LeaseRow(lease.TTL, lease.RemainingTTL).encode())

    def _load_tasks(self) -> None:
        has_tasks = False
        for row, value in self._bucket_rows(schema.TASKS):
            has_tasks = True
            self._put(store_schema.TASK + row, value)
        if has_tasks:
            self._raise_format(store_schema.FORMAT_TASKS)
            self._write_batch()
            tasks = TaskRows(self._store)
            try:
                # Building a Ledger validates the task rows. A member could not start with invalid rows.
                Ledger(tasks)
                totals = count_totals(tasks)
            except (AssertionError, DecodeError, KeyError, StructError, UnicodeDecodeError) as error:
                raise BboltError(f"the rows of tasks are invalid: {error}") from error
            self._put(store_schema.TASK + TOTALS, totals.SerializeToString())

    def _load_ttls(self) -> int:
        """Load the TTLs of keys, and return their size for the quota."""
        size = 0
        for key, ttl_rows in ttls.store_rows(value for _, value in self._bucket_rows(schema.TTLS)):
            size += ttl_bytes(key)
            for row, value in ttl_rows:
                self._put(row, value)
        if size and self._format < store_schema.FORMAT_WRITES:
            raise BboltError("it has TTLs, but not the feature level that they need")
        self._base_bytes += size
        return size

    def _load_feature_level(self, meta: dict[bytes, bytes]) -> None:
        if schema.FEATURE_LEVEL in meta:
            level = schema.split_u64(schema.FEATURE_LEVEL, meta[schema.FEATURE_LEVEL])
            if level > store_schema.LEVEL_NEWEST:
                raise BboltError(f"it has feature level {level}: restore it with the version that wrote it")
            self._raise_format(store_schema.LEVEL_FORMATS[level])
            self._put(store_schema.FEATURE_LEVEL, store_schema.pack_u64(level))
            self._store.feature_level = level

    def _load_history(self, meta: dict[bytes, bytes], compact_revision: int) -> None:
        """Load the retention policy and the record of what was pruned. Subscriptions use it to detect gaps."""
        if schema.HISTORY not in meta:
            return
        state = _parsed(HistoryState, schema.HISTORY, meta[schema.HISTORY])
        for horizon in (state.horizon, state.pruned):
            is_in_range = all(
                0 <= revision <= compact_revision for revision in (state.first_revision, *horizon.revisions)
            )
            if not is_in_range or len(horizon.keys) != len(horizon.revisions):
                raise BboltError("the record of pruned history is invalid")

        if state.budget.prefixes or state.HasField("horizon"):
            self._raise_format(store_schema.FORMAT_PREFIX_RETENTION)
        elif state.first_revision or state.budget.ByteSize():  # history was pruned, or a retention limit is set
            self._raise_format(store_schema.FORMAT_RETENTION)
        self._put(store_schema.HISTORY, state.SerializeToString(deterministic=True))

    def _raise_format(self, needed: int) -> None:
        if needed > self._format:
            self._format = needed
            self._put(store_schema.META_FORMAT, store_schema.pack_u64(needed))

    def _load_messages(self, meta: dict[bytes, bytes], compact_revision: int) -> None:
        """Load the messages that are older than the compact revision into the history."""
        if meta.get(schema.MESSAGES_COMPACTION) != schema.pack_u64(compact_revision):
            # etcd has compacted this database since kvstore saved the messages, and may have dropped later deletions of
            # their keys. Loading the messages could then bring deleted keys back.
            return
        for row, value in self._bucket_rows(schema.MESSAGES):
            revision, sub, is_tombstone = schema.split_revision(row)
            if revision > compact_revision:
                raise BboltError(f"the message of revision {revision}.{sub} is after the compact revision")
            self._load_event(row, value, revision, sub, is_tombstone, is_latest=False)

    def _load_keys(self, compact_revision: int) -> None:
        """Load all changes of keys, and note their newest revision and their sizes for the quota."""
        previous_position = (0, 0)
        for row, value in self._bucket_rows(schema.KEY):
            revision, sub, is_tombstone = schema.split_revision(row)
            if (revision, sub) <= previous_position:
                raise BboltError(f"there are two rows for revision {revision}.{sub}")
            previous_position = (revision, sub)
            self._newest_revision = revision

            if revision > compact_revision:
                self._written_bytes += 2 * len(row) + len(value) + _ROW_BYTES
            elif not is_tombstone:
                self._base_bytes += len(value) + KEY_BYTES
            # Skip the empty placeholder row that etcdutl's --bump-revision leaves at the compact revision.
            if value or revision > compact_revision:
                self._load_event(row, value, revision, sub, is_tombstone, is_latest=True)

    def _load_event(
        self, row: bytes, value: bytes, revision: int, sub: int, is_tombstone: bool, *, is_latest: bool
    ) -> None:
        """Store one event in the history. If `is_latest` is true, also make it the key's current state."""
        kv = _parsed(KeyValue, row, value)
        if not kv.key:
            raise BboltError(f"revision {revision}.{sub} has no key")

        event_row = store_schema.event_row(revision, sub)
        if is_tombstone:
            self._put(event_row, delete_event(kv.key, varint(revision)))
            self._put(store_schema.version_key(kv.key, revision, sub), store_schema.TOMBSTONE)
            if is_latest:
                self._batch.delete(store_schema.LATEST + kv.key)
            return

        encoded = _encoded_put(kv, revision, sub)
        erased_flag = ERASED_TAIL if kv.erased and not kv.value else b""
        self._put(event_row, put_event(encoded + erased_flag))
        self._put(store_schema.version_key(kv.key, revision, sub), store_schema.PUT)
        if not is_latest:
            return

        if len(encoded) < store_schema.LARGE_BYTES:
            self._put(store_schema.LATEST + kv.key, encoded)
        else:
            self._put(store_schema.LATEST + kv.key, event_row)  # a large value is stored only in its event
            self._raise_format(store_schema.FORMAT_LARGE_VALUES)

    def _bind_leases(self) -> tuple[int, int]:
        """Write the index from each lease to its keys. Returns the number of live keys and their size."""
        count = 0
        size = 0
        scan = self._store.scan(*store_schema.latest_rows(b"", None))
        while chunk := scan.rows(_CHUNK):
            count += len(chunk)
            for row, kv in chunk:
                size += len(kv) + KEY_BYTES
                lease = lease_of(kv)
                if lease in self._leases:
                    self._put(store_schema.leased_row(lease, row.removeprefix(store_schema.LATEST)), b"")
        return count, size

    def _put(self, row: bytes, value: bytes) -> None:
        self._batch.put(row, value)
        self._batch_bytes += len(row) + len(value)  # counted here, since querying a large batch's size is slow
        if self._batch_bytes >= _BATCH_BYTES:
            self._write_batch()

    def _write_batch(self) -> None:
        # This write blocks while RocksDB flushes, which bounds memory use. No event loop runs here, so blocking is
        # safe.
        self._store.write(self._batch)
        self._batch = self._store.engine.batch()
        self._batch_bytes = 0


def _encoded_put(kv: KeyValue, revision: int, sub: int) -> bytes:
    is_in_range = 0 < kv.create_revision <= revision and 0 < kv.version <= store_schema.RESTORED_REVISION_MAX
    if kv.mod_revision != revision or not is_in_range:
        raise BboltError(
            f"the key in the row of revision {revision}.{sub} has mod revision {kv.mod_revision}, "
            f"create revision {kv.create_revision} and version {kv.version}"
        )
    return key_value(kv.key, varint(kv.create_revision), varint(revision), kv.version, kv.value, kv.lease)


def _name(row: bytes) -> str:
    try:
        return row.decode()
    except UnicodeDecodeError as error:
        raise BboltError(f"{row[:64]!r} is not a name of a user or role") from error


def _parsed(kind: type[M], row: bytes, value: bytes) -> M:
    try:
        return kind.FromString(value)
    except DecodeError as error:
        raise BboltError(f"the value of row {row.hex()} is not a {kind.__name__}") from error
