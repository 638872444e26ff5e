"""--backup-on-bootstrap: what a member without data does if its destination holds backups.

A member cannot tell its first start from a start after the loss of its disk. So it checks the backup destination and
queries its peers:

    the destination is empty              it bootstraps; with a folder, once its peers see no backups either
    a peer knows it as started before     it has lost its disk alone, and must be replaced
    a peer has bootstrapped this cluster  it is late and bootstraps too, with a warning if the backups are not theirs
    otherwise                             it warns, refuses or restores (unattended_restore.py)

A *timeline* is the folder to which one cluster ships its log.

With `refuse` or `restore`, the member exits if the destination cannot be listed, or is a folder that does not exist. An
empty folder may be one machine's own, or a mount point. So the member then waits until no initial member sees backups.
"""

import asyncio
import secrets
from collections.abc import Iterable
from typing import Final, NamedTuple

import structlog

from kvstore.audit_log.record import operator, recording
from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.paths import is_dir
from kvstore.common.redaction import redact_urls
from kvstore.operations.backup.complete.archive import job_files
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.timeline import FOLDER, Timeline, timeline_names
from kvstore.operations.recovery.unattended_restore import NO_CLUSTER, RECOVERY_GUIDE, restore_unattended
from kvstore.pb.peer_pb2 import MemberView
from kvstore.settings.config import ServerConfig
from kvstore.store.data.identity import first_members
from kvstore.store.data.layout import BootstrapError
from kvstore.store.joining.auto_join import POLL_SECONDS, ServerFactory, serve_identity
from kvstore.store.joining.auto_join import look as query_views
from kvstore.store.joining.bootstrap import own_founder
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.membership.rejections import lost_data
from kvstore.store.state.cluster.members import cluster_id

log = structlog.get_logger(__name__)

WARN_SECONDS: Final = 5.0  # with --backup-on-bootstrap=warn, the timeout for listing the backups


class _Backups(NamedTuple):
    """The locations of the backups at a destination."""

    in_root: list[str]  # the backups that are directly in the destination
    timelines: list[str]  # the timelines in its subfolder FOLDER

    @property
    def locations(self) -> list[str]:
        return self.in_root + self.timelines


async def check_backups(config: ServerConfig, channel_factory: ChannelFactory, server_factory: ServerFactory) -> None:
    """Before a bootstrap, look for backups of an earlier cluster, and warn, refuse or restore.

    A restore leaves its result in the data directory, where the start finds it. Raises BootstrapError.
    """
    location = config.backup_url or config.backup_dir
    if not location:
        return
    root = Bucket(location)
    backups = await _list_backups(root, config)
    if not backups.locations:
        # With `refuse`, each promise of --bootstrap-expect has already said that its member sees no backups.
        is_settled = config.bootstrap_expect and config.backup_on_bootstrap == "refuse"
        if root.folder and config.backup_on_bootstrap != "warn" and not is_settled and _peer_urls(config):
            founder = own_founder(config) if config.bootstrap_expect else None
            async with serve_identity(config, server_factory, secrets.token_hex(16), founder, sees_no_backups=True):
                await _wait_until_none_sees_backups(config, channel_factory)
        return

    views = await query_views(_peer_urls(config), channel_factory)
    _check_disk_not_lost(views.values(), config)
    if _is_bootstrapped_empty(_cluster_id_in(views.values()), config):
        # The peers' own timeline is no sign of an earlier cluster.
        own_timelines = [root.url(f"{FOLDER}/{view.timeline}") for view in views.values()]
        _report_ignored([url for url in backups.timelines if url not in own_timelines])
    elif config.backup_on_bootstrap == "refuse":
        raise _refusal(backups)
    elif config.backup_on_bootstrap == "restore":
        # Respond on the peer port meanwhile, so that the peers see that this member has no data either.
        async with serve_identity(config, server_factory, ticket=secrets.token_hex(16)):
            await _restore_with_peers(config, root, channel_factory)
    else:
        _report_ignored(backups.locations)


async def check_before_promise(config: ServerConfig) -> None:
    """Refuse before this member promises to bootstrap. Raises BootstrapError.

    After the promise, peers that see no backups would bootstrap, and this member would count as late.
    """
    location = config.backup_url or config.backup_dir
    if location and config.backup_on_bootstrap == "refuse":
        backups = await _list_backups(Bucket(location), config)
        if backups.locations:
            raise _refusal(backups)


def _refusal(backups: _Backups) -> BootstrapError:
    return BootstrapError(
        f"this member has no data, but {backups.locations[-1]} is a backup of an earlier cluster; restore it "
        f"({RECOVERY_GUIDE}), or start with --backup-on-bootstrap=warn to bootstrap an empty cluster"
    )


async def _restore_with_peers(config: ServerConfig, root: Bucket, channel_factory: ChannelFactory) -> None:
    peer_cluster = await _wait_for_peers(config, channel_factory)
    if _is_bootstrapped_empty(peer_cluster, config):
        return
    with recording("Restore", **operator(), request={"from": redact_urls(root.location)}):
        await restore_unattended(config, root, peer_cluster, channel_factory)


def _report_ignored(backups: list[str]) -> None:
    if backups:
        log.error(
            "bootstrapping an EMPTY cluster, although there are backups of an earlier one",
            backups=backups[-1],
            what_to_do=f"if its data was lost, stop all members and restore it ({RECOVERY_GUIDE}); "
            "see --backup-on-bootstrap",
        )


# The destination


async def _list_backups(root: Bucket, config: ServerConfig) -> _Backups:
    """List the destination. A failure raises BootstrapError, except with --backup-on-bootstrap=warn."""
    only_warns = config.backup_on_bootstrap == "warn"
    try:
        async with asyncio.timeout(WARN_SECONDS if only_warns else None):
            return await in_daemon_thread(lambda: _find_backups(root, must_exist=not only_warns))
    except (BackupError, OSError) as error:  # TimeoutError is an OSError too
        problem = f"cannot tell whether {root.location} holds the backups of an earlier cluster"
        if not only_warns:
            raise BootstrapError(f"{problem}: {error}") from error
        log.warning(problem, reason=str(error) or "it does not respond")
        return _Backups(in_root=[], timelines=[])


def _find_backups(root: Bucket, must_exist: bool) -> _Backups:
    if must_exist and root.folder and not is_dir(root.folder):
        raise BackupError("the folder does not exist; mount it, or create it for a new cluster")
    in_root = [root.url(name) for name, _ in job_files(root)]
    timelines = [Timeline.of(root, name) for name in timeline_names(root)]
    if _has_files(Timeline(root)):  # the setting may name a timeline's own folder
        in_root.append(root.location)
    return _Backups(in_root, [timeline.bucket.location for timeline in timelines if _has_files(timeline)])


def _has_files(timeline: Timeline) -> bool:
    return bool(timeline.bases() or timeline.parts())


# The peers


async def _wait_until_none_sees_backups(config: ServerConfig, channel_factory: ChannelFactory) -> None:
    """Wait until each initial member sees no backups or has bootstrapped, or their cluster runs. Raises BootstrapError.

    A member that refuses has exited, and cannot be told from one that has yet to start.
    """
    logged = list[str]()
    while True:
        views = await query_views(_peer_urls(config), channel_factory)
        _check_disk_not_lost(views.values(), config)
        for url, view in views.items():
            if view.cluster_id != NO_CLUSTER and not _is_bootstrapped_empty(view.cluster_id, config):
                raise BootstrapError(
                    f"this member has neither data nor backups, but {url} belongs to a restored or another cluster; "
                    f"restore this member too ({RECOVERY_GUIDE}), or correct --initial-cluster"
                )
        cleared = {url for url, view in views.items() if view.sees_no_backups or view.cluster_id != NO_CLUSTER}
        missing = [",".join(peer) for peer in _urls_by_peer(config) if cleared.isdisjoint(peer)]
        if not missing or any(view.index for view in views.values()):
            return
        if missing != logged:
            log.info(
                "waiting to bootstrap, since these members may have the backups of an earlier cluster",
                members=missing,
                what_to_do="start them and read their logs, or start with --backup-on-bootstrap=warn to go on empty",
            )
            logged = missing
        await asyncio.sleep(POLL_SECONDS)


async def _wait_for_peers(config: ServerConfig, channel_factory: ChannelFactory) -> int:
    """Wait until all initial members report no data, or one reports a cluster. Returns its id, or NO_CLUSTER."""
    urls = _peer_urls(config)
    logged = list[str]()
    if urls and not config.backup_url:
        raise BootstrapError("--backup-on-bootstrap=restore needs a --backup-url, so that all members restore the same")

    while True:
        views = await query_views(urls, channel_factory)
        missing = [",".join(peer) for peer in _urls_by_peer(config) if views.keys().isdisjoint(peer)]
        _check_disk_not_lost(views.values(), config)
        peer_cluster = _cluster_id_in(views.values())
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


def _peer_urls(config: ServerConfig) -> tuple[str, ...]:
    return tuple(url for urls in _urls_by_peer(config) for url in urls)


def _urls_by_peer(config: ServerConfig) -> list[tuple[str, ...]]:
    return [urls for name, urls in config.initial_cluster if name != config.name]


def _cluster_id_in(views: Iterable[MemberView]) -> int:
    """Return the id of the cluster that any of the peers belongs to, or NO_CLUSTER."""
    return next((view.cluster_id for view in views if view.cluster_id != NO_CLUSTER), NO_CLUSTER)


def _is_bootstrapped_empty(peer_cluster: int, config: ServerConfig) -> bool:
    """Whether the peers' cluster has the id that it gets if it is bootstrapped without a restore."""
    return peer_cluster == cluster_id([member.id for member in first_members(config)])


def _check_disk_not_lost(views: Iterable[MemberView], config: ServerConfig) -> None:
    """Raise BootstrapError if a peer knows that this member has started before."""
    if config.backup_on_bootstrap == "warn":
        return
    for view in views:
        if view.cluster_id != NO_CLUSTER:
            _check_never_started(view, config.name)


def _check_never_started(view: MemberView, name: str) -> None:
    for row in view.members:
        if row.member.name == name and row.instance:  # a member publishes its `instance` at its first start
            raise BootstrapError(lost_data(f"{row.member.ID:x}", name, row.member.peerURLs))
