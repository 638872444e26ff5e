"""A member's state at one moment, presented as the buckets (tables) of a snapshot file in etcd's format."""

from collections.abc import Mapping
from typing import Final, NamedTuple, final

from google.protobuf.message import Message

from kvstore.operations.backup.etcd import schema as etcd_schema
from kvstore.operations.backup.etcd import ttls
from kvstore.operations.backup.etcd.events import RowChunks, SnapshotEvents
from kvstore.operations.backup.etcd.quotas import encode_quotas
from kvstore.pb.lease_pb2 import Lease
from kvstore.store.state.cluster.alarms import cluster_wide_alarms
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.cluster.versions import long as major_minor_patch
from kvstore.store.state.cluster.versions import read_versions
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.leases import read_leases
from kvstore.store.state.mvcc.store import MvccStore

_CHUNK: Final = 256  # rows that are read from the store at once


class Buckets(NamedTuple):
    """The rows of each bucket, by the bucket's name."""

    small: dict[bytes, dict[bytes, bytes]]  # in memory, and unsorted
    large: dict[bytes, RowChunks]  # read on demand, and sorted


@final
class PinnedState:
    """Captures the state in one step of the event loop, so that later writes do not show. Close it after use."""

    def __init__(self, store: MvccStore, cluster: ClusterTable) -> None:
        self.view = store.view()
        self.budget = self.view.backup_budget()  # the time slice, after which other work may run
        self._state = store.state

        # The settings.
        self._auth = store.auth
        self._quotas = encode_quotas(store.quotas)
        self._limits = store.get(store_schema.LIMITS)
        self._feature_level = store.feature_level
        self._origin = store.epoch.origin
        self._history = store.history.SerializeToString(deterministic=True)

        # The cluster.
        self._members = cluster.members()
        self._removed_ids = cluster.removed()
        self._alarms = cluster_wide_alarms(store)
        self.storage_version = _storage_version(store)

        # The features in use that etcd lacks.
        self._has_topic_limits = bool(store.history.topics or store.horizon.topics)
        self._has_tasks = bool(store.scan(store_schema.TASK, store_schema.after(store_schema.TASK)).keys(1))
        self._has_ttls = ttls.has_ttls(self.view)

    def close(self) -> None:
        self.view.close()

    async def buckets(self) -> Buckets:
        events = await SnapshotEvents.select(self.view, self.budget)
        has_topic_messages = await events.has_topic_messages(self.budget)

        large = {etcd_schema.LEASE: self._lease_rows(), etcd_schema.KEY: events.key_rows()}
        if self._has_tasks:
            large[etcd_schema.TASKS] = self._task_rows()
        if self._has_ttls:
            large[etcd_schema.TTLS] = ttls.file_rows(self.view)
        if has_topic_messages:
            large[etcd_schema.MESSAGES] = events.topic_message_rows()
        return Buckets(self._small_buckets(has_topic_messages), large)

    def _small_buckets(self, has_topic_messages: bool) -> dict[bytes, dict[bytes, bytes]]:
        """Return the rows of the buckets that fit into memory."""
        auth = self._auth
        enabled = b"\1" if self._auth.enabled else b"\0"
        members = {
            etcd_schema.member_row(member.id): etcd_schema.member(
                member.id, member.name, member.peer_urls, member.client_urls, member.is_learner
            )
            for member in self._members
        }
        return {
            etcd_schema.META: self._meta(has_topic_messages),
            etcd_schema.MEMBERS: members,
            etcd_schema.MEMBERS_REMOVED: {
                etcd_schema.member_row(id_): etcd_schema.REMOVED for id_ in self._removed_ids
            },
            etcd_schema.AUTH: {
                etcd_schema.AUTH_ENABLED: enabled,
                etcd_schema.AUTH_REVISION: etcd_schema.pack_u64(auth.revision),
            },
            etcd_schema.AUTH_USERS: _by_name(auth.users),
            etcd_schema.AUTH_ROLES: _by_name(auth.roles),
            **({etcd_schema.DELETED_USERS: _by_name(auth.deleted)} if auth.deleted else {}),
            etcd_schema.ALARM: {alarm.SerializeToString(): b"" for alarm in self._alarms},
            etcd_schema.CLUSTER: {},  # empty, so that an etcd that starts from the file decides its version by itself
        }

    def _meta(self, has_topic_messages: bool) -> dict[bytes, bytes]:
        """Return the rows of the bucket `meta`."""
        state = self._state
        meta = {
            etcd_schema.CONSISTENT_INDEX: etcd_schema.pack_u64(state.applied_index),
            etcd_schema.TERM: etcd_schema.pack_u64(state.applied_term),
            etcd_schema.CONF_STATE: etcd_schema.conf_state(
                [member.id for member in self._members if not member.is_learner],
                [member.id for member in self._members if member.is_learner],
            ),
        }
        if self.storage_version:
            meta[etcd_schema.STORAGE_VERSION] = self.storage_version.encode()
        if self._needs_feature_level():
            meta[etcd_schema.FEATURE_LEVEL] = etcd_schema.pack_u64(self._feature_level)
        if self._origin:
            meta[etcd_schema.ORIGIN] = etcd_schema.pack_u64(self._origin)
        if self._quotas:
            meta[etcd_schema.QUOTAS] = self._quotas
        if self._auth.workers_need_write:
            meta[etcd_schema.WORKERS_NEED_WRITE] = b"\1"
        if self._limits:
            meta[etcd_schema.LIMITS] = self._limits
        if self._history:
            meta[etcd_schema.HISTORY] = self._history
        if has_topic_messages:
            meta[etcd_schema.MESSAGES_COMPACTION] = etcd_schema.pack_u64(state.compact_revision)
        if state.compact_revision:
            # Mark the compaction as finished too, because the file already omits the rows that it would remove.
            compacted = etcd_schema.revision_row(state.compact_revision, sub=0)
            meta[etcd_schema.SCHEDULED_COMPACTION] = compacted
            meta[etcd_schema.FINISHED_COMPACTION] = compacted
        return meta

    def _needs_feature_level(self) -> bool:
        """Whether the file has rows whose meaning depends on the feature level."""
        if self._quotas or self._auth.workers_need_write or self._auth.deleted or self.view.kept.outermost:
            return True
        if not self._feature_level:
            return False
        return self._has_tasks or self._has_ttls or self._has_topic_limits

    async def _lease_rows(self) -> RowChunks:
        # bbolt needs rows in byte order. The store's lease rows have that order, since they encode ids the same way.
        async for leases in read_leases(self.view):
            etcd_leases = [Lease(ID=lease, TTL=row.ttl, RemainingTTL=row.remaining) for lease, row in leases]
            yield [(etcd_schema.lease_row(lease.ID), lease.SerializeToString()) for lease in etcd_leases]

    async def _task_rows(self) -> RowChunks:
        scan = self.view.scan(store_schema.TASK, store_schema.after(store_schema.TASK))
        while chunk := scan.rows(_CHUNK):
            yield [(row[len(store_schema.TASK) :], value) for row, value in chunk]


def _storage_version(store: MvccStore) -> str:
    """Return the version with which to mark the file, or "" if the cluster's version is undecided or too old."""
    cluster_version = read_versions(store.get).cluster
    if not cluster_version or cluster_version < etcd_schema.FIRST_WITH_VERSION:
        return ""
    # etcd 3.7 uses the same file format as 3.6. Mark the file as "3.6.0", because etcd 3.6 would reject "3.7.0".
    return major_minor_patch(etcd_schema.FIRST_WITH_VERSION)


def _by_name(users_or_roles: Mapping[str, Message]) -> dict[bytes, bytes]:
    return {name.encode(): value.SerializeToString(deterministic=True) for name, value in users_or_roles.items()}
