"""--force-new-cluster: makes a stopped member the only one of its cluster, within its own data directory.

As in etcd, the ids of the cluster and the member stay, and all other members are removed. Unlike in etcd, the member
takes the peer URLs of its settings, and keeps the last entries, which may have been acknowledged (rescue.py). If the
flag was also set at the previous start, the member refuses to remove others, since they may hold the only copies of
acknowledged writes.

The new state is built beside the old one and installed like a snapshot: one rename of CURRENT switches to it, and
opening the directory then resets the log. So a crash leaves either the old cluster or the new one.
"""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import structlog

from kvstore.common.fsync import sync_directory
from kvstore.mvcc.store import MvccStore, StoreError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.server.audit.record import operator, recording
from kvstore.server.data.folders import FolderError, StateFolders
from kvstore.server.data.identity import Identity, read_identity, write_identity
from kvstore.server.data.layout import FORCED_FILE, LOG_DIRECTORY, LOST_ENTRIES_FILE, BootstrapError, take_lock
from kvstore.server.data.repair import is_marked_corrupt
from kvstore.server.data.restore import REPEATS, RestoreError
from kvstore.server.recovery.new_cluster import drop_unfinished, next_lineage
from kvstore.server.recovery.replay import opened, replay
from kvstore.server.recovery.rescue import read_tail
from kvstore.settings.config import ServerConfig
from kvstore.settings.flags import LOCAL_PEER
from kvstore.state.cluster.members import ClusterTable, Member, replace_members
from raft.errors import RaftError
from raft.storage.segmented import SegmentedStorage

log = structlog.get_logger(__name__)


async def force_new_cluster(config: ServerConfig) -> None:
    """Make this member the only one of its cluster. Call it before the directory is opened.

    A directory without data is left alone. Raises BootstrapError.
    """
    path = config.data_dir
    lock = take_lock(path)
    try:
        identity = read_identity(path)
        if identity is None or not identity.bootstrapped:
            log.warning(f"--force-new-cluster has no effect, because {path} has no data; is --data-dir right?")
            return
        if identity.name != config.name:
            raise BootstrapError(f"data directory {path} belongs to member {identity.name!r}, not to {config.name!r}")
        if is_marked_corrupt(path):
            raise RestoreError("this member was found to be corrupt")
        if (path / LOST_ENTRIES_FILE).exists():
            raise RestoreError("this member has lost acknowledged writes, so prefer another survivor")
        with recording("ForceNewCluster", **operator()):
            await _force(config, identity)
    except (RestoreError, RaftError, StoreError, FolderError, OSError) as error:
        raise BootstrapError(
            f"--force-new-cluster cannot use {path}, but `kvstore restore --from {path}` may save its data: {error}"
        ) from error
    finally:
        os.close(lock)


async def _force(config: ServerConfig, identity: Identity) -> None:
    """Copy the store, replay the rest of the log on the copy, replace its members, and switch to it."""
    path = config.data_dir
    log_index, log_term = _recover_log(path)
    folders = StateFolders(path)
    current = folders.open_current()
    folders.remove_orphans()

    async with opened(current) as store:
        if not ClusterTable(store).cluster_id:
            raise RestoreError("its store is gone")
        tail = read_tail(path, store)  # the log entries that the store has not applied
        # Right after a snapshot was installed, the log need not match the store, so problems in the log are ignored
        # then.
        if tail.problems and folders.installed_index != store.applied_index:
            raise RestoreError(f"its log is damaged: {tail.problems[0]}")
        # Choose an index and a term beyond every entry, so that the next start resets the log.
        index = max(log_index, store.applied_index) + 1
        term = max(log_term, store.applied_term) + 1
        shutil.rmtree(folders.state(index), ignore_errors=True)
        store.engine.freeze(folders.state(index))  # makes the copy

    async with opened(folders.state(index)) as store:
        await replay(store, [tail.entries])
        former_members = ClusterTable(store).members()
        own = _own_member(config, identity, store)
        if former_members == [own] and not tail.entries:
            return  # Nothing would change. The next start removes the unused copy of the store.
        if len(former_members) > 1 and (path / FORCED_FILE).exists():
            raise BootstrapError(
                "--force-new-cluster was also set at the last start, and the cluster has other members now; remove "
                f"the flag, or delete {path / FORCED_FILE} if you mean to remove those members"
            )
        if voters := ClusterTable(store).voters_wanted():
            log.warning(f"the number of voters is not kept; set it again with `kvctl member voters {voters}`")

        drop_unfinished(store)
        group = WriteGroup(store, emit_events=False)
        replace_members(group, identity.cluster_id, [own], next_lineage(store), is_same_cluster=True)
        group.commit(index, term)
        revision = store.current_revision

    sync_directory(path)
    # Mark the member as `joined`, so that later starts do not check its id against --initial-cluster.
    write_identity(path, replace(identity, joined=True))
    folders.switch_to(index)
    _report(path, own, former_members, revision)


def _report(path: Path, own: Member, former_members: list[Member], revision: int) -> None:
    """Tell the operator what has been done, and what may have been lost."""
    log.info(
        "forced a new cluster of this member alone; remove --force-new-cluster before you add members",
        removed=[member.name or f"{member.id:x}" for member in former_members if member.id != own.id],
        peer_urls=list(own.peer_urls),
    )
    if len(former_members) > 1:
        log.warning("keep the removed members stopped: a majority of them would continue as a second cluster")
        log.warning(
            f"writes that only the removed members had are lost, and {REPEATS.format(revision=revision)}",
            what_to_do=f"restart all clients, or stop this member and run `kvstore restore --from {path} "
            "--bump-revision 1000000000 --mark-compacted` (docs/operations/disaster-recovery.md)",
        )


def _recover_log(path: Path) -> tuple[int, int]:
    """Return the log's last index and the member's term. Also truncates a torn write, and fails on corruption."""
    storage = SegmentedStorage(path / LOG_DIRECTORY)
    loaded = storage.load()
    storage.close()
    if not loaded.configuration.voters:
        raise RestoreError("its log is gone")
    return storage.last_index, loaded.hard_state.term


def _own_member(config: ServerConfig, identity: Identity, store: MvccStore) -> Member:
    """Return this member's row for the new cluster: a voter, with the peer URLs of its settings if it has any."""
    table = ClusterTable(store)
    known = table.member(identity.member_id)
    if known is None:
        raise RestoreError("this member is not in the member list that it has")
    urls = config.initial_advertise_peer_urls
    is_given = bool(urls) and urls != (LOCAL_PEER,)  # LOCAL_PEER is the default
    return replace(known, peer_urls=urls if is_given else known.peer_urls, is_learner=False)
