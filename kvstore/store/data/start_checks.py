"""Checks that a member's settings fit its data directory, so that a wrong flag or path destroys nothing.

A first start needs a directory without data. A restart needs the directory of the same member of the same cluster. Each
`check_` function raises an error whose text says what to do.
"""

from pathlib import Path

import structlog

from kvstore.common.paths import exists
from kvstore.settings.config import ServerConfig
from kvstore.settings.flags import DEFAULT_PEER_URLS
from kvstore.store.data.folders import CURRENT_FILE, OLD_STATE, RECOVERY
from kvstore.store.data.identity import Identity, first_members
from kvstore.store.data.layout import (
    LOG_DIRECTORY,
    LOST_ENTRIES_FILE,
    MEMBER_FILE,
    PART,
    RESTORED_DIRECTORY,
    BootstrapError,
    describe_problem,
)
from kvstore.store.joining.auto_join import check_cluster
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.state.cluster.members import ClusterTable

log = structlog.get_logger(__name__)


# At the first start


def check_no_restore(path: Path) -> None:
    for part in (Path(f"{path}{PART}"), path / (RESTORED_DIRECTORY + PART)):
        if exists(part):
            raise BootstrapError(
                f"a restore to {path} is running or was interrupted; let it finish, run it again, or delete {part}"
            )


def check_empty(path: Path) -> None:
    for name in (LOG_DIRECTORY, OLD_STATE, CURRENT_FILE):
        if exists(path / name):
            raise BootstrapError(
                f"data directory {path} has {name} but no {MEMBER_FILE}; restore that file. {RECOVERY}"
            )
    if exists(path / "member" / "wal"):
        raise BootstrapError(
            f"data directory {path} belongs to etcd, whose files kvstore cannot use; to keep its data, save a snapshot "
            "with etcd and pass it to `kvstore restore --from FILE` (docs/guides/migrate-from-etcd.md)"
        )


# At a restart


async def check_restart(config: ServerConfig, stored: Identity, channel_factory: ChannelFactory) -> None:
    """Check that the member may restart on its existing data. As in etcd, the --initial-* flags are ignored."""
    path = config.data_dir
    if stored.name != config.name:
        raise BootstrapError(
            f"data directory {path} belongs to member {stored.name!r}, not to --name={config.name}; "
            f"give this member's own --data-dir, or --name={stored.name}"
        )
    lost_entries = path / LOST_ENTRIES_FILE
    if exists(lost_entries):
        reason = lost_entries.read_text(encoding="utf-8").strip()
        raise BootstrapError(describe_problem(path, reason))

    if config.join:
        await check_cluster(config, stored.cluster_id, channel_factory)
    elif _have_bootstrap_flags_changed(config, stored):
        await check_cluster(config, stored.cluster_id, channel_factory)
        log.warning(
            "ignoring --initial-cluster and --initial-cluster-token, because this member already has data",
            cluster=f"{stored.cluster_id:x}",
        )


def _have_bootstrap_flags_changed(config: ServerConfig, stored: Identity) -> bool:
    names_new_cluster = config.initial_cluster_given and config.initial_cluster_state != "existing"
    if not names_new_cluster or stored.joined:
        return False
    # A bootstrapped member's id is a hash of its peer URLs and the cluster token, so it reveals a change of either.
    id_from_flags = next(member.id for member in first_members(config) if member.name == config.name)
    return id_from_flags != stored.member_id


def check_key_suits_peers(config: ServerConfig, cluster: ClusterTable, own_id: int) -> None:
    """Refuse a cluster key that would close the plain port at which the other members still dial this one."""
    recorded = cluster.member(own_id)
    if config.cluster_key is None or recorded is None or len(cluster.members()) == 1:
        return
    has_plain_port = any(url.startswith("http://") for url in config.listen_peer_urls)
    if not has_plain_port and all(url.startswith("http://") for url in recorded.peer_urls):
        raise BootstrapError(
            f"--cluster-key: the other members dial this one at {','.join(recorded.peer_urls)}, without TLS; restore "
            "its settings, set --insecure, and follow docs/operations/security.md#move-a-running-cluster-to-tls"
        )


def warn_of_changed_urls(config: ServerConfig, cluster: ClusterTable, own_id: int) -> None:
    """Warn if the peer URLs that the cluster has recorded for this member differ from those in its settings."""
    recorded = cluster.member(own_id)
    if recorded is None:
        return

    urls = config.initial_advertise_peer_urls
    are_given = bool(urls) and urls not in DEFAULT_PEER_URLS
    if are_given and sorted(recorded.peer_urls) != sorted(urls):
        log.warning(
            "this member's data has other peer URLs for it than --initial-advertise-peer-urls",
            peer_urls=list(recorded.peer_urls),
            what_to_do=f"unless that is done already: kvctl member update {own_id:x} --peer-urls={','.join(urls)}; "
            "if most members have moved, see docs/operations/membership.md#change-a-members-address",
        )

    if config.initial_cluster_given:
        known_urls = {url for peer in cluster.members() for url in peer.peer_urls}
        unknown = [peer.name for peer in first_members(config) if known_urls.isdisjoint(peer.peer_urls)]
        if unknown:  # this is normal after a removal
            log.info("--initial-cluster adds no members once there is data; see `kvctl member add`", ignored=unknown)
