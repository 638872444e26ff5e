"""Opens the Raft log and the store of a data directory, and checks that they fit together.

They fit if the log continues where the store ends: a store that has applied entry 120 needs a log that begins at 121 or
earlier, and ends at 120 or later. Otherwise the member has lost data and must not start.

There is one exception. If the process exited while it installed a snapshot, the store may be ahead of the log or have a
different history. The log is then reset to the snapshot.
"""

import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from kvstore.common.paths import exists
from kvstore.store.data.folders import RECOVERY, StateFolders
from kvstore.store.data.identity import Identity, write_identity
from kvstore.store.data.layout import FEATURES_FILE, LOG_DIRECTORY, MEMBER_FILE, BootstrapError
from kvstore.store.membership.member_lists import ReportedMembers, configuration_of
from kvstore.store.state.cluster import versions
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from kvstore.version import ETCD_VERSION
from raft.errors import RaftError
from raft.snapshot import repair_log
from raft.storage.base import Loaded
from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration, HardState, SnapshotMeta


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenMember:
    """An open data directory, with everything that a server needs from it."""

    identity: Identity
    storage: SegmentedStorage
    loaded: Loaded  # what the log held when it was opened
    store: MvccStore
    cluster: ClusterTable
    folders: StateFolders
    lock: int  # file descriptor; the lock is held until it is closed
    reported: ReportedMembers | None = None  # a peer's member list, used only while the local list is stale
    bootstraps_with_features: bool = False  # whether FEATURES_FILE exists

    def release(self) -> None:
        """Release the lock. Close the log and the store first."""
        os.close(self.lock)


@dataclass(frozen=True, slots=True, kw_only=True)
class Opener:
    """Opens the log and the store in a locked data directory."""

    path: Path
    lock: int
    identity: Identity
    open_log: Callable[[Path], SegmentedStorage]
    store_options: StoreOptions
    # Only a new directory needs these two fields.
    first_members: list[MemberRecord]  # the members with which the cluster was bootstrapped
    has_history: bool  # whether to write the history's state row, which clusters of earlier versions began without

    async def open(self) -> OpenMember:
        """Open the log and the store, write their first rows if they are new, and check that they fit together."""
        storage = self.open_log(self.path / LOG_DIRECTORY)
        store: MvccStore | None = None
        try:
            loaded = storage.load()
            folders = StateFolders(self.path)
            store = MvccStore.open(folders.open_current(), self.store_options)
            cluster = ClusterTable(store)

            identity = self.identity
            if not identity.bootstrapped:
                if store.applied_index or storage.last_index:
                    raise BootstrapError(
                        f"data directory {self.path} has data, but its {MEMBER_FILE} is that of an unfinished first "
                        f"start; restore that file. {RECOVERY}"
                    )
                loaded = await self._write_first_rows(storage, store, cluster)
                identity = replace(identity, bootstrapped=True)
                write_identity(self.path, identity)

            loaded = _finish_installation(folders, storage, loaded, store)
            _check_log_fits_store(folders, storage, loaded, store, cluster)
            _check_version(store)
            folders.remove_orphans()
        except BaseException:
            with suppress(RaftError, OSError):
                storage.close()
            if store is not None:
                store.close()
            raise
        return OpenMember(
            identity=identity,
            storage=storage,
            loaded=loaded,
            store=store,
            cluster=cluster,
            folders=folders,
            lock=self.lock,
            bootstraps_with_features=exists(self.path / FEATURES_FILE),
        )

    def first_log_index(self) -> int:
        with closing(self.open_log(self.path / LOG_DIRECTORY)) as storage:
            storage.load()
            return storage.first_index

    async def _write_first_rows(self, storage: SegmentedStorage, store: MvccStore, cluster: ClusterTable) -> Loaded:
        """Record the first members durably in the log and the store. Returns what loading the new log would."""
        configuration = Configuration(tuple(member.id for member in self.first_members))
        storage.reset(0, 0, configuration)  # an empty log: index 0, term 0
        cluster.bootstrap(self.first_members, has_history=self.has_history)
        await store.flush()
        return Loaded(hard_state=HardState(term=0, vote=0, commit=0), configuration=configuration)


def _finish_installation(folders: StateFolders, storage: SegmentedStorage, loaded: Loaded, store: MvccStore) -> Loaded:
    """Finish an interrupted snapshot installation: if the state was replaced but the log was not, reset the log."""
    is_just_installed = store.applied_index > 0 and store.applied_index == folders.installed_index
    if not is_just_installed or not loaded.configuration.voters:
        return loaded  # Nothing to reset: this state is not a freshly installed snapshot, or there is no log.
    configuration, context = configuration_of(store)
    return repair_log(storage, loaded, SnapshotMeta(store.applied_index, store.applied_term, configuration, context))


def _check_log_fits_store(
    folders: StateFolders, storage: SegmentedStorage, loaded: Loaded, store: MvccStore, cluster: ClusterTable
) -> None:
    """Check that the log has no gap after the store's applied index, and does not end before that index."""
    what_to_do = f"this member has lost data and must not start again on this directory. {RECOVERY}"
    if not loaded.configuration.voters:  # every bootstrapped log has voters
        raise BootstrapError(f"the log in {folders.path / LOG_DIRECTORY} is gone; {what_to_do}")
    if not cluster.cluster_id:
        raise BootstrapError(f"the store in {folders.current} is gone; {what_to_do}")
    if store.applied_index < storage.first_index - 1:
        raise BootstrapError(
            f"the store in {folders.current} ends at entry {store.applied_index}, "
            f"but the log begins at {storage.first_index}; {what_to_do}"
        )
    if store.applied_index > storage.last_index:
        raise BootstrapError(
            f"the log in {folders.path / LOG_DIRECTORY} ends at entry {storage.last_index}, "
            f"but the store has applied {store.applied_index}; {what_to_do}"
        )


def _check_version(store: MvccStore) -> None:
    """Refuse to start if this release is older than the cluster version, since it may not understand all entries."""
    cluster_version = versions.read_versions(store.get).cluster
    own_version = versions.parse_minor(ETCD_VERSION)
    if cluster_version is None or own_version is None:
        return
    if cluster_version > own_version:
        raise BootstrapError(
            f"the cluster is at version {versions.long(cluster_version)} and this member at {ETCD_VERSION}: "
            "start a newer release, or downgrade the cluster first (kvctl downgrade enable)"
        )
