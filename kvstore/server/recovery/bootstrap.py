"""--backup-on-bootstrap: what a member without data does if its destination holds backups.

A member cannot tell its first start from a start after the loss of its disk. So it checks the backup destination and
queries its peers:

    the destination is empty              it bootstraps
    a peer knows it as started before     it has lost its disk alone, and must be replaced
    a peer has bootstrapped this cluster  it is late and bootstraps too, with a warning if the backups are not theirs
    otherwise                             it warns, refuses or restores

Each member restores by itself, once it has seen that no initial member has the old data. All members choose the same
state, because nobody ships to the old timelines any more. Members that chose different states would get different
cluster ids. Members that were added later may still have data too. Only the restored state names them, so they are
queried after the restore and before its result is used.

A *timeline* is the folder to which one cluster ships its log.
"""

import asyncio
import secrets
import shutil
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from kvstore.backup.complete.archive import job_files
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.catalog import Summary, read_catalog
from kvstore.backup.complete.codec import BackupError, read_keys
from kvstore.backup.complete.identity import newest
from kvstore.backup.complete.timeline import FOLDER, Timeline, cluster_of, timeline_names
from kvstore.common.redaction import redact_urls
from kvstore.common.times import shown_ns
from kvstore.pb.peer_pb2 import MemberView
from kvstore.server.audit.record import operator, recording
from kvstore.server.data.identity import first_members
from kvstore.server.data.layout import RESTORED_DIRECTORY, BootstrapError
from kvstore.server.data.restore import TOKENS_REPEAT, Restored, RestoreError
from kvstore.server.members.auto_join import POLL_SECONDS, ServerFactory, look, serve_identity
from kvstore.server.members.leader_calls import ChannelFactory
from kvstore.server.members.peers import lost_data
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.recovery.new_cluster import Meter, restore_from
from kvstore.server.recovery.point_in_time import WARNING, Target, log_source
from kvstore.server.recovery.replay import opened
from kvstore.settings.config import ServerConfig
from kvstore.state.cluster.members import ClusterTable, Member, cluster_id

log = structlog.get_logger(__name__)

WARN_SECONDS: Final = 5.0  # with --backup-on-bootstrap=warn, the timeout for listing the backups
SURVIVOR_POLLS: Final = 30  # how many times to poll the old cluster's members, which may be starting
BUMP_REVISION: Final = 1_000_000_000  # added to the restored revision, since clients may remember lost revisions
NO_CLUSTER: Final = 0  # the cluster id that a process without data reports
PAGE: Final = "docs/operations/disaster-recovery.md"


async def check_backups(config: ServerConfig, channel_factory: ChannelFactory, server_factory: ServerFactory) -> None:
    """Before a bootstrap, look for backups of an earlier cluster, and warn, refuse or restore.

    A restore leaves its result in RESTORED_DIRECTORY. Raises BootstrapError.
    """
    location = config.backup_url or config.backup_dir
    if not location:
        return
    root = Bucket(location)
    backups = await _list_backups(root, config)
    if not backups:
        await _check_mounted(root, config)
        return

    responses = await look(tuple(_peer_urls(config)), channel_factory)
    if _cluster_of_peers(responses, config) == _empty_cluster_id(config):
        # The peers have bootstrapped already, so their own timeline is no sign of an earlier cluster.
        own_timelines = [root.url(f"{FOLDER}/{view.timeline}") for view in responses.values()]
        timelines = [url for url in backups if url.startswith(root.url(FOLDER))]
        _report_ignored([url for url in timelines if url not in own_timelines])
    elif config.backup_on_bootstrap == "refuse":
        raise BootstrapError(
            f"this member has no data, but {backups[-1]} is a backup of an earlier cluster; restore it ({PAGE}), or "
            "start with --backup-on-bootstrap=warn to bootstrap an empty cluster"
        )
    elif config.backup_on_bootstrap == "restore":
        # Respond on the peer port meanwhile, so that the peers see that this member has no data either.
        async with serve_identity(config, server_factory, ticket=secrets.token_hex(16)):
            peer_cluster = await _wait_for_peers(config, channel_factory)
            if peer_cluster != _empty_cluster_id(config):
                with recording("Restore", **operator(), request={"from": redact_urls(root.location)}):
                    await _restore(config, root, peer_cluster, channel_factory)
    else:
        _report_ignored(backups)


async def _check_mounted(root: Bucket, config: ServerConfig) -> None:
    """Report a folder that has never been a destination, since it may be the mount point of a missing share."""
    if config.backup_on_bootstrap == "warn" or root.folder is None:
        return
    identity_marker = await in_daemon_thread(partial(newest, root.folder))
    if not identity_marker:
        log.error(
            "found no backup destination in this folder, so this member bootstraps an EMPTY cluster",
            folder=root.location,
            what_to_do=f"unless the cluster is new, stop all members, mount the share, and restore it ({PAGE})",
        )


def _report_ignored(backups: list[str]) -> None:
    if backups:
        log.error(
            "bootstrapping an EMPTY cluster, although there are backups of an earlier one",
            backups=backups[-1],
            what_to_do=f"if its data was lost, stop all members and restore it ({PAGE}); see --backup-on-bootstrap",
        )


async def _list_backups(root: Bucket, config: ServerConfig) -> list[str]:
    """Return the locations of the backup files, followed by those of the timelines. Raises BootstrapError."""
    only_warns = config.backup_on_bootstrap == "warn"
    must_exist = config.backup_url and not only_warns

    def find() -> list[str]:
        if must_exist and root.folder and not root.folder.is_dir():
            raise BackupError("the folder does not exist; mount it, or create it for a new cluster")
        files = [root.url(name) for name, _ in job_files(root)]
        timelines = [Timeline(root)]
        timelines += [Timeline.of(root, name) for name in timeline_names(root)]
        in_use = [timeline for timeline in timelines if timeline.bases() or timeline.parts()]
        return files + [timeline.bucket.location for timeline in in_use]

    try:
        async with asyncio.timeout(WARN_SECONDS if only_warns else None):
            return await in_daemon_thread(find)
    except (BackupError, OSError) as error:  # TimeoutError is an OSError too
        problem = f"cannot tell whether {root.location} holds the backups of an earlier cluster"
        if not only_warns:
            raise BootstrapError(f"{problem}: {error}") from error
        log.warning(problem, reason=str(error) or "it does not respond")
        return []


def _peer_urls(config: ServerConfig) -> Iterable[str]:
    return (urls[0] for name, urls in config.initial_cluster if name != config.name)


def _empty_cluster_id(config: ServerConfig) -> int:
    """Return the id that the cluster gets if it is bootstrapped without a restore."""
    return cluster_id([member.id for member in first_members(config)])


def _cluster_of_peers(responses: dict[str, MemberView], config: ServerConfig) -> int:
    """Return the id of the peers' cluster, or NO_CLUSTER. Raises BootstrapError if this member has lost its disk."""
    views = [view for view in responses.values() if view.cluster_id]
    if config.backup_on_bootstrap != "warn":
        for view in views:
            _check_never_started(view, config.name)
    return views[0].cluster_id if views else NO_CLUSTER


def _check_never_started(view: MemberView, name: str) -> None:
    for row in view.members:
        if row.member.name == name and row.instance:  # a member publishes its `instance` at its first start
            raise BootstrapError(lost_data(f"{row.member.ID:x}", name, row.member.peerURLs))


async def _wait_for_peers(config: ServerConfig, channel_factory: ChannelFactory) -> int:
    """Wait until all initial members report no data, or one reports a cluster. Returns that cluster's id, or 0."""
    urls = tuple(_peer_urls(config))
    logged = list[str]()
    if urls and not config.backup_url:
        raise BootstrapError("--backup-on-bootstrap=restore needs a --backup-url, so that all members restore the same")

    while True:
        responses = await look(urls, channel_factory)
        missing = [url for url in urls if url not in responses]
        peer_cluster = _cluster_of_peers(responses, config)
        if peer_cluster or not missing:
            return peer_cluster
        if missing != logged:
            log.warning(
                "waiting to restore, since an unreachable member may still have the data",
                members=missing,
                what_to_do="start it with the same --initial-cluster or --bootstrap-expect, or use `kvstore restore`",
            )
            logged = missing
        await asyncio.sleep(POLL_SECONDS)


async def _restore(config: ServerConfig, root: Bucket, peer_cluster: int, channel_factory: ChannelFactory) -> None:
    """Restore the latest state into this member's directory.

    `peer_cluster` is the cluster id of the peers that have already restored, or NO_CLUSTER.
    """
    folder = config.data_dir / RESTORED_DIRECTORY
    unchecked = folder.with_suffix(".unchecked")
    remove = partial(shutil.rmtree, unchecked, ignore_errors=True)
    try:
        await in_daemon_thread(remove)
        restored, chosen, former_members = await in_daemon_thread(
            lambda: _build(replace(config, data_dir=unchecked), root, peer_cluster)
        )
        if peer_cluster and restored.cluster_id != peer_cluster:
            raise RestoreError(f"the other members belong to cluster {peer_cluster:x}, which began with another state")
        if peer_cluster == NO_CLUSTER:  # no peer has restored yet, so make sure that the old cluster is gone
            await _check_survivors(config, former_members, restored.cluster_id, channel_factory)
            newer_parts = await in_daemon_thread(lambda: chosen.timeline.parts(after=chosen.end.entry))
            if newer_parts:
                raise RestoreError(f"{chosen.name} is still growing, so its cluster is running")
    except (BackupError, RestoreError) as error:
        await in_daemon_thread(remove)
        raise BootstrapError(f"cannot restore unattended ({PAGE}): {error}") from error
    unchecked.rename(folder)
    log.info("restored the cluster", keys=restored.loaded.keys, until=shown_ns(chosen.newest.time))


def _build(config: ServerConfig, root: Bucket, peer_cluster: int) -> tuple[Restored, Summary, list[Member]]:
    """Restore the latest state. Returns the result, the chosen timeline, and the old cluster's members. Blocks."""
    catalog = read_catalog(root.location)
    # If the peers have already restored, ignore the backups that they have made since. This member must restore the
    # same state as they did.
    if peer_cluster:
        timelines = [timeline for timeline in catalog.timelines if cluster_of(timeline.name) != peer_cluster]
        files = [file for file in catalog.files if file.header.cluster_id != peer_cluster]
        catalog = replace(catalog, timelines=timelines, files=files)
    chosen = catalog.choose()
    former_members = list[Member]()
    log.warning("this member has no data, so it restores the latest state", timeline=chosen.name)

    async def source(folder: Path) -> list[str]:
        """Rebuild the store in `folder`, and note its members before the restore replaces them."""
        latest_state = Target()
        rebuild = log_source(catalog, chosen, latest_state, read_keys(config.backup_key_file), Meter())
        notes = await rebuild(folder)
        for note in notes:
            if note.startswith(WARNING):
                log.warning("the restored state lacks writes", reason=note.removeprefix(WARNING))
        async with opened(folder) as store:
            former_members.extend(ClusterTable(store).members())
        return notes

    restored, _ = restore_from(config, source, BUMP_REVISION, catalog.ends())
    if restored.repeats_tokens:
        log.warning(TOKENS_REPEAT)
    return restored, chosen, former_members


async def _check_survivors(
    config: ServerConfig, former_members: list[Member], restored_cluster: int, channel_factory: ChannelFactory
) -> None:
    """Raise RestoreError if a former member still has data, or if unreachable members could form a majority."""
    initial = dict(config.initial_cluster)
    added_by_url = {
        member.peer_urls[0]: member for member in former_members if member.peer_urls not in initial.values()
    }
    voters = [member for member in former_members if not member.is_learner]
    # Skip a former member that has the same name as an initial member: it has only changed its address.
    possible_voters = [url for url, member in added_by_url.items() if member in voters and member.name not in initial]

    for _ in range(SURVIVOR_POLLS):
        responses = await look(tuple(added_by_url), channel_factory)
        for url, view in responses.items():
            if view.cluster_id not in (NO_CLUSTER, restored_cluster):
                raise RestoreError(f"the former member at {url} still has data; join its cluster, or force a new one")
        unreachable = [url for url in possible_voters if url not in responses]
        if 2 * len(unreachable) <= len(voters):
            return
        await asyncio.sleep(POLL_SECONDS)
    raise RestoreError(f"the former members at {', '.join(unreachable)} are unreachable, and may still be serving")
