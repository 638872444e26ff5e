"""Validates and loads everything in a snapshot file other than keys: users, alarms, leases, tasks and settings.

`meta` holds the rows of the file's bucket of that name. Invalid data raises BboltError.
"""

from collections.abc import Mapping
from hashlib import sha256
from struct import error as StructError
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.auth.table import ROOT, STATE_ROW, WORKERS_NEED_WRITE_ROW, AuthTable, deleted_row, role_row, user_row
from kvstore.common import levels
from kvstore.operations.backup.etcd import schema as etcd_schema
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.loading.rows import SnapshotSource, StoreWriter, parse_row
from kvstore.operations.backup.etcd.quotas import quota_rows
from kvstore.pb.auth_pb2 import Role, User
from kvstore.pb.command_pb2 import HistoryState, UserDelete
from kvstore.pb.lease_pb2 import Lease
from kvstore.pb.quota_pb2 import ClusterLimits, ListQuotasResponse
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmType
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.state import TOTALS
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.store.state.cluster.alarms import alarm_row
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.history.kept import KEPT_MAX
from kvstore.store.state.mvcc.leases import LeaseRow
from kvstore.store.state.mvcc.meta_rows import Epoch

TTL_MAX: Final = 9_000_000_000  # the same limit as etcd's


def load_auth(source: SnapshotSource, writer: StoreWriter) -> None:
    table = _read_auth(source)
    if table.enabled and not table.is_root(ROOT):
        raise BboltError("authentication is on, but there is no user `root` with the role `root`")

    for name, user in table.users.items():
        writer.put(store_schema.AUTH + user_row(name), user.SerializeToString(deterministic=True))
    for name, role in table.roles.items():
        writer.put(store_schema.AUTH + role_row(name), role.SerializeToString(deterministic=True))
    for row, value in source.rows(etcd_schema.DELETED_USERS):
        parse_row(UserDelete, row, value)
        writer.put(store_schema.AUTH + deleted_row(_name(row)), value)
    writer.put(store_schema.AUTH + STATE_ROW, table.state_row())


def _read_auth(source: SnapshotSource) -> AuthTable:
    users = {_name(row): parse_row(User, row, value) for row, value in source.rows(etcd_schema.AUTH_USERS)}
    roles = {_name(row): parse_row(Role, row, value) for row, value in source.rows(etcd_schema.AUTH_ROLES)}
    _check_names(users)
    _check_names(roles)

    state = dict(source.rows(etcd_schema.AUTH))
    enabled = state.get(etcd_schema.AUTH_ENABLED, b"\0")
    revision = etcd_schema.split_u64(
        etcd_schema.AUTH_REVISION, state.get(etcd_schema.AUTH_REVISION, etcd_schema.pack_u64(1))
    )
    if enabled not in (b"\0", b"\1") or not 0 < revision <= etcd_schema.NUMBER_MAX:
        raise BboltError(f"invalid auth state: enabled is {enabled[:64]!r}, revision is {revision}")
    return AuthTable(enabled == b"\1", revision, users, roles)


def _name(row: bytes) -> str:
    try:
        return row.decode()
    except UnicodeDecodeError as error:
        raise BboltError(f"{row[:64]!r} is not a name of a user or role") from error


def _check_names(users_or_roles: Mapping[str, User | Role]) -> None:
    for row_name, message in users_or_roles.items():
        if message.name != row_name.encode():
            raise BboltError(f"the user or role in row {row_name!r} has the name {message.name[:64]!r}")


def load_alarms(source: SnapshotSource, writer: StoreWriter) -> None:
    """Load the alarms, which survive a restore as they do in etcd."""
    for row, _ in source.rows(etcd_schema.ALARM):
        alarm = parse_row(AlarmMember, row, row)  # etcd stores an alarm in the row's key
        if alarm.alarm not in (AlarmType.NOSPACE, AlarmType.CORRUPT):
            raise BboltError(f"there is an alarm of the unknown type {alarm.alarm}")
        writer.put(alarm_row(alarm), b"")


def load_leases(source: SnapshotSource, writer: StoreWriter) -> set[int]:
    """Load the leases, and return their ids."""
    leases = set()
    for row, value in source.rows(etcd_schema.LEASE):
        lease = parse_row(Lease, row, value)
        if row != etcd_schema.lease_row(lease.ID) or not lease.ID:
            raise BboltError(f"the lease in row {row.hex()} has the id {lease.ID:x}")
        if not 0 < lease.TTL <= TTL_MAX or not 0 <= lease.RemainingTTL <= lease.TTL:
            raise BboltError(f"lease {lease.ID:x} has a TTL of {lease.TTL} s, with {lease.RemainingTTL} s left")
        leases.add(lease.ID)
        writer.put(store_schema.lease_row(lease.ID), LeaseRow(lease.TTL, lease.RemainingTTL).encode())
    return leases


def load_tasks(source: SnapshotSource, writer: StoreWriter) -> None:
    has_tasks = False
    for row, value in source.rows(etcd_schema.TASKS):
        has_tasks = True
        writer.put(store_schema.TASK + row, value)
    if has_tasks:
        writer.raise_format(store_schema.FORMAT_TASKS)
        writer.write_batch()  # the rows are read back from the store
        tasks = TaskRows(writer.store)
        try:
            # Building a Ledger validates the task rows. A member could not start with invalid rows.
            Ledger(tasks)
            totals = count_totals(tasks)
        except (AssertionError, DecodeError, KeyError, StructError, UnicodeDecodeError) as error:
            raise BboltError(f"the rows of tasks are invalid: {error}") from error
        writer.put(store_schema.TASK + TOTALS, totals.SerializeToString())


def load_feature_level(meta: dict[bytes, bytes], writer: StoreWriter) -> None:
    if etcd_schema.FEATURE_LEVEL in meta:
        level = etcd_schema.split_u64(etcd_schema.FEATURE_LEVEL, meta[etcd_schema.FEATURE_LEVEL])
        if level > levels.NEWEST:
            raise BboltError(f"it has feature level {level}: restore it with the version that wrote it")
        writer.raise_format(store_schema.LEVEL_FORMATS[level])
        writer.put(store_schema.FEATURE_LEVEL, store_schema.pack_u64(level))
        writer.store.feature_level = level


def load_origin(meta: dict[bytes, bytes], writer: StoreWriter) -> None:
    """Keep the origin, so that clients accept the new cluster. Without one, all restores of this file share one."""
    if etcd_schema.ORIGIN in meta:
        origin = etcd_schema.split_u64(etcd_schema.ORIGIN, meta[etcd_schema.ORIGIN])
    else:
        # These rows have the ids of the file's members, and its position in their log.
        description = repr(sorted(meta.items()))
        origin = store_schema.unpack_u64(sha256(description.encode()).digest()[:8])
    writer.put(store_schema.EPOCH, Epoch(origin=origin).encode())


def load_worker_permission_rule(meta: dict[bytes, bytes], writer: StoreWriter) -> None:
    if etcd_schema.WORKERS_NEED_WRITE in meta:
        writer.put(store_schema.AUTH + WORKERS_NEED_WRITE_ROW, b"")


def load_quotas(meta: dict[bytes, bytes], writer: StoreWriter) -> None:
    quotas = parse_row(ListQuotasResponse, etcd_schema.QUOTAS, meta.get(etcd_schema.QUOTAS, b""))
    for row, value in quota_rows(quotas):
        writer.put(row, value)
    if etcd_schema.LIMITS in meta:
        limits = parse_row(ClusterLimits, etcd_schema.LIMITS, meta[etcd_schema.LIMITS])
        writer.put(store_schema.LIMITS, limits.SerializeToString(deterministic=True))


def load_retention(meta: dict[bytes, bytes], writer: StoreWriter, compact_revision: int) -> None:
    """Load the retention policy and the record of what was pruned. Subscriptions use it to detect gaps."""
    if etcd_schema.HISTORY not in meta:
        return
    state = parse_row(HistoryState, etcd_schema.HISTORY, meta[etcd_schema.HISTORY])
    if not _is_valid_history(state, compact_revision):
        raise BboltError("the record of pruned history is invalid")
    kept = [entry.prefix for entry in state.kept]
    if not all(kept) or kept != sorted(set(kept)) or len(kept) > KEPT_MAX:
        raise BboltError("the list of kept prefixes is invalid")

    if state.budget.prefixes or state.HasField("horizon"):
        writer.raise_format(store_schema.FORMAT_PREFIX_RETENTION)
    elif state.first_revision or state.budget.ByteSize():  # history was pruned, or a retention limit is set
        writer.raise_format(store_schema.FORMAT_RETENTION)
    writer.put(store_schema.HISTORY, state.SerializeToString(deterministic=True))


def _is_valid_history(state: HistoryState, compact_revision: int) -> bool:
    """Whether every key range has a revision, and nothing is pruned beyond the compact revision."""
    revisions = [state.first_revision]
    for horizon in (state.horizon, state.pruned):
        if len(horizon.keys) != len(horizon.revisions):
            return False
        revisions.extend(horizon.revisions)
    return all(0 <= revision <= compact_revision for revision in revisions)
