"""Restores the latest backed-up state into a member without data, for --backup-on-bootstrap=restore.

Each member restores by itself, once it has seen that no initial member has the old data (bootstrap.py). All members
choose the same state, because the old cluster no longer ships to its *timeline*, the folder with its log. Members that
chose different states would get different cluster ids.

Members that were added to the old cluster later may still have data. Only the restored state names them, so they are
queried after the restore and before its result is used.

The member exits instead of restoring if a later member still has data, if such members are unreachable and could be a
majority, if the timeline is still growing, if the restore would need a choice of timeline, or if the destination has
only backup files.
"""

import asyncio
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import Catalog, Summary, read_catalog
from kvstore.operations.backup.complete.codec import BackupError, read_keys
from kvstore.operations.backup.complete.timeline import cluster_of
from kvstore.operations.recovery.new_cluster import Meter, restore_from
from kvstore.operations.recovery.point_in_time import WARNING, Target, log_source
from kvstore.operations.recovery.replay import open_store
from kvstore.operations.recovery.restore import Restored, RestoreError
from kvstore.settings.config import ServerConfig
from kvstore.store.data.layout import RESTORED_DIRECTORY, BootstrapError
from kvstore.store.joining.auto_join import POLL_SECONDS
from kvstore.store.joining.auto_join import look as query_views
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord

log = structlog.get_logger(__name__)

SURVIVOR_POLLS: Final = 30  # how many times to poll the old cluster's members, which may be starting
NO_CLUSTER: Final = 0  # the cluster id that a process without data reports
RECOVERY_GUIDE: Final = "docs/operations/disaster-recovery.md"


class _Result(NamedTuple):
    restored: Restored
    origin: Summary  # the timeline from which the state was restored
    former_members: list[MemberRecord]
    notes: list[str]  # what is left for the operator to do


async def restore_unattended(
    config: ServerConfig, root: Bucket, peer_cluster: int, channel_factory: ChannelFactory
) -> None:
    """Restore the latest state in `root` into RESTORED_DIRECTORY. Raises BootstrapError.

    `peer_cluster` is the cluster id of the peers that have already restored, or NO_CLUSTER.
    """
    restored_dir = config.data_dir / RESTORED_DIRECTORY
    unchecked_dir = restored_dir.with_suffix(".unchecked")  # gets its final name once the checks have passed
    remove_unchecked = partial(shutil.rmtree, unchecked_dir, ignore_errors=True)
    try:
        await in_daemon_thread(remove_unchecked)
        unchecked_config = replace(config, data_dir=unchecked_dir)
        result = await in_daemon_thread(lambda: _restore_latest(unchecked_config, root, peer_cluster))
        await _check_result(config, result, peer_cluster, channel_factory)
    except (BackupError, RestoreError) as error:
        await in_daemon_thread(remove_unchecked)
        raise BootstrapError(f"cannot restore unattended ({RECOVERY_GUIDE}): {error}") from error
    unchecked_dir.rename(restored_dir)
    log.info("restored the cluster", keys=result.restored.loaded.keys, until=shown_ns(result.origin.newest.time))
    for note in result.notes:
        log.warning(note)


async def _check_result(
    config: ServerConfig, result: _Result, peer_cluster: int, channel_factory: ChannelFactory
) -> None:
    if peer_cluster == NO_CLUSTER:  # no peer has restored yet, so make sure that the old cluster is gone
        await _check_survivors(config, result.former_members, result.restored.cluster_id, channel_factory)
        await _check_not_growing(result.origin)
    elif result.restored.cluster_id != peer_cluster:
        raise RestoreError(f"the other members belong to cluster {peer_cluster:x}, which began with another state")


def _restore_latest(config: ServerConfig, root: Bucket, peer_cluster: int) -> _Result:
    """Create `config.data_dir` with the latest state. Blocks."""
    catalog = read_catalog(root.location)
    if peer_cluster != NO_CLUSTER:
        # This member must restore the same state as its peers did, and not a backup that they have made since.
        catalog = _without_cluster(catalog, peer_cluster)
    origin = catalog.choose()
    log.warning("this member has no data, so it restores the latest state", timeline=origin.name)

    state = _LatestState(config, catalog, origin)
    restored, notes = restore_from(config, state.rebuild, catalog=catalog)
    return _Result(restored, origin, state.former_members, notes)


def _without_cluster(catalog: Catalog, excluded_id: int) -> Catalog:
    timelines = [timeline for timeline in catalog.timelines if cluster_of(timeline.name) != excluded_id]
    files = [file for file in catalog.files if file.header.cluster_id != excluded_id]
    return replace(catalog, timelines=timelines, files=files)


@final
class _LatestState:
    """Rebuilds a timeline's latest store, and remembers its members, which the restore then replaces."""

    def __init__(self, config: ServerConfig, catalog: Catalog, origin: Summary) -> None:
        self._config = config
        self._catalog = catalog
        self._origin = origin
        self.former_members: list[MemberRecord] = []

    async def rebuild(self, folder: Path) -> list[str]:
        """Create the store in `folder`, and log its warnings. Its other notes are for a manual restore."""
        keys = read_keys(self._config.backup_key_file)
        latest = Target()
        build_store = log_source(self._catalog, self._origin, latest, keys, Meter())
        notes = await build_store(folder)
        for note in notes:
            if note.startswith(WARNING):
                log.warning("the restored state lacks writes", reason=note.removeprefix(WARNING))
        async with open_store(folder) as store:
            self.former_members = ClusterTable(store).members()
        return []


async def _check_survivors(
    config: ServerConfig, former_members: list[MemberRecord], restored_cluster: int, channel_factory: ChannelFactory
) -> None:
    """Raise RestoreError if a former member still has data, or if unreachable members could form a majority."""
    initial_urls_by_name = dict(config.initial_cluster)
    added_later = [member for member in former_members if member.peer_urls not in initial_urls_by_name.values()]
    added_urls = tuple(url for member in added_later for url in member.peer_urls)

    voters = [member for member in former_members if not member.is_learner]
    added_voter_urls = []
    for member in added_later:
        has_only_moved = member.name in initial_urls_by_name  # it is an initial member at another address
        if member in voters and not has_only_moved:
            added_voter_urls.append(member.peer_urls)

    unreachable: list[str] = []
    for _ in range(SURVIVOR_POLLS):
        responses = await query_views(added_urls, channel_factory)
        for url, view in responses.items():
            if view.cluster_id not in (NO_CLUSTER, restored_cluster):
                raise RestoreError(f"the former member at {url} still has data; join its cluster, or force a new one")
        unreachable = [",".join(urls) for urls in added_voter_urls if responses.keys().isdisjoint(urls)]
        could_be_majority = len(unreachable) > len(voters) // 2
        if not could_be_majority:
            return
        await asyncio.sleep(POLL_SECONDS)
    raise RestoreError(f"the former members at {', '.join(unreachable)} are unreachable, and may still be serving")


async def _check_not_growing(origin: Summary) -> None:
    newer_parts = await in_daemon_thread(lambda: origin.timeline.parts(after=origin.end.entry))
    if newer_parts:
        raise RestoreError(f"{origin.name} is still growing, so its cluster is running")
