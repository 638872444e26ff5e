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
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import structlog

from kvstore.audit_log.record import operator, recording
from kvstore.common.fsync import sync_directory
from kvstore.common.paths import exists
from kvstore.operations.recovery.epoch_end import SeenRevisions, end_epoch
from kvstore.operations.recovery.first_state import drop_unfinished, next_lineage, operator_notes
from kvstore.operations.recovery.log_tail import read_tail
from kvstore.operations.recovery.replay import open_store, replay
from kvstore.operations.recovery.restore import RestoreError
from kvstore.settings.config import ServerConfig
from kvstore.settings.flags import DEFAULT_PEER_URLS
from kvstore.store.data.folders import FolderError, StateFolders
from kvstore.store.data.identity import Identity, read_identity, unused_boot, write_identity
from kvstore.store.data.layout import FORCED_FILE, LOG_DIRECTORY, LOST_ENTRIES_FILE, BootstrapError, take_lock
from kvstore.store.data.repair import is_marked_corrupt
from kvstore.store.state.cluster.alarms import drop_isolations, isolated_members
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord, replace_members
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore, StoreError
from raft.errors import RaftError
from raft.storage.segmented import SegmentedStorage
from raft.types import Entry

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _StoreCopy:
    """A copy of the member's store, which becomes the new state."""

    folder: Path
    unapplied_entries: list[Entry]
    # The log position of the new state. It is beyond every entry, so that the next start resets the log.
    index: int
    term: int


class _Outcome(NamedTuple):
    own: MemberRecord
    former_members: list[MemberRecord]
    notes: list[str]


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
        if exists(path / LOST_ENTRIES_FILE):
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
    path = config.data_dir
    folders = StateFolders(path)
    copy = await _copy_store(path, folders)
    outcome = await _rewrite_copy(config, identity, copy)
    if outcome is None:
        return  # the next start removes the unused copy

    sync_directory(path)
    # Mark the member as `joined`, so that later starts do not check its id against --initial-cluster.
    write_identity(path, replace(identity, joined=True, boot=unused_boot(identity.boot)))
    folders.switch_to(copy.index)
    _report(outcome)


async def _copy_store(path: Path, folders: StateFolders) -> _StoreCopy:
    """Check the log and the store, and copy the store to a folder beside it."""
    log_index, log_term = _recover_log(path)
    current_folder = folders.open_current()
    folders.remove_orphans()

    async with open_store(current_folder) as original:
        if not ClusterTable(original).cluster_id:
            raise RestoreError("its store is gone")
        tail = read_tail(path, original)
        just_installed_snapshot = folders.installed_index == original.applied_index  # the log need not match it then
        if tail.problems and not just_installed_snapshot:
            raise RestoreError(f"its log is damaged: {tail.problems[0]}")

        index = max(log_index, original.applied_index) + 1
        term = max(log_term, original.applied_term) + 1
        copy = _StoreCopy(folders.state(index), tail.entries, index, term)
        shutil.rmtree(copy.folder, ignore_errors=True)
        original.engine.freeze(copy.folder)  # makes the copy
        return copy


def _recover_log(path: Path) -> tuple[int, int]:
    """Return the log's last index and the member's term. Also truncates a torn write, and fails on corruption."""
    storage = SegmentedStorage(path / LOG_DIRECTORY)
    loaded = storage.load()
    storage.close()
    if not loaded.configuration.voters:
        raise RestoreError("its log is gone")
    return storage.last_index, loaded.hard_state.term


async def _rewrite_copy(config: ServerConfig, identity: Identity, copy: _StoreCopy) -> _Outcome | None:
    """Replay the rest of the log on the copy, and remove the other members. Returns None if that was done before."""
    async with open_store(copy.folder) as store:
        await replay(store, [copy.unapplied_entries])
        former_members = ClusterTable(store).members()
        own = _own_member(config, identity, store)
        is_leftover_flag = exists(config.data_dir / FORCED_FILE)
        if is_leftover_flag and former_members == [own] and not copy.unapplied_entries:
            return None
        if own.id in isolated_members(store):
            raise RestoreError(
                "this member's data was found to be wrong, so prefer another survivor or a backup; if there is none, "
                f"`kvstore restore --from {config.data_dir}` makes a new cluster of the data as it is"
            )
        if len(former_members) > 1:
            _refuse_repeated_force(config.data_dir)
        notes = operator_notes(store)

        drop_unfinished(store)
        group = WriteGroup(store, emit_events=False)
        replace_members(group, identity.cluster_id, [own], next_lineage(store), is_same_cluster=True)
        drop_isolations(group)
        await end_epoch(group, SeenRevisions(), copy.index, copy.term, is_alone=True)
        group.commit(copy.index, copy.term)
        return _Outcome(own, former_members, notes)


def _own_member(config: ServerConfig, identity: Identity, store: MvccStore) -> MemberRecord:
    """Return this member's row for the new cluster: a voter, with the peer URLs of its settings if it has any."""
    table = ClusterTable(store)
    known = table.member(identity.member_id)
    if known is None:
        raise RestoreError("this member is not in the member list that it has")
    urls = config.initial_advertise_peer_urls
    is_given = bool(urls) and urls not in DEFAULT_PEER_URLS
    return replace(known, peer_urls=urls if is_given else known.peer_urls, is_learner=False)


def _refuse_repeated_force(path: Path) -> None:
    """Each start with the flag creates FORCED_FILE, and each start without it deletes the file (data/directory.py)."""
    if exists(path / FORCED_FILE):
        raise BootstrapError(
            "--force-new-cluster was also set at the last start, and the cluster has other members now; remove "
            f"the flag, or delete {path / FORCED_FILE} if you mean to remove those members"
        )


def _report(outcome: _Outcome) -> None:
    """Tell the operator what has been done, and what may have been lost."""
    own, former_members, notes = outcome
    log.info(
        "forced a new cluster of this member alone; remove --force-new-cluster before you add members",
        removed=[member.name or f"{member.id:x}" for member in former_members if member.id != own.id],
        peer_urls=list(own.peer_urls),
    )
    for note in notes:
        log.warning(note)
    if len(former_members) > 1:
        log.warning("keep the removed members stopped: a majority of them would continue as a second cluster")
        log.warning("writes that only the removed members had are lost")
