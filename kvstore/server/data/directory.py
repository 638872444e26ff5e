"""Opens a member's data directory: creates it at the first start, and validates it at every start.

    DATA/LOCK          flock: one process at a time
    DATA/member.json   the member's identity: format, cluster, member, name, instance, boot
    DATA/log/          the Raft log, term and vote (raft/storage)
    DATA/CURRENT       which state-INDEX/ is the store (kvstore/mvcc; folders.py)
    DATA/lost-entries  the member has lost acknowledged entries and must not start again (rollback.py)
    DATA/restored/     a complete directory that was restored into this one, and is moved up (restore.py)
    DATA/oidc-keys.json, DATA/oidc-second-keys.json
                       the public keys that each OIDC issuer last published (server/issuer.py)
    DATA/forced        empty; the last start had --force-new-cluster (recovery/force.py)
    DATA/bootstrap-with-features
                       empty; this release bootstrapped or restored the directory, so the cluster's first entry may set
                       the feature level (members/features.py)

`instance` is a random number that is drawn when the directory is created. The cluster learns it through the log, and
peers reject a member that returns with a different one. Such a member has lost its disk, and with it its votes and the
entries that it acknowledged, so it could elect a leader that lacks acknowledged writes (RethinkDB #5289).

`boot` increases at every start and is durable before anything is sent, so (member, boot, sequence) identifies a request
permanently.

If the process exited while a snapshot was being installed, the store may be ahead of the log or have a different
history. The log is then reset to the snapshot. In all other cases, a store that does not match its log
is corrupt.

member.json says `bootstrapped` once the log and the store hold their first rows durably. Before that, the member has
promised nothing, so both are created again. After that, a missing log or store is corruption.

Every refusal to start is a BootstrapError with a one-line message that says what to do.
"""

import fcntl
import json
import os
import secrets
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from kvstore.common.failpoints import fail
from kvstore.common.fsync import replace_durably, sync_directory
from kvstore.common.histogram import FSYNCS, WRITES
from kvstore.mvcc.store import MvccStore, StoreCorrupt, StoreError, StoreOptions
from kvstore.rpc import make_peer_channel, make_peer_server
from kvstore.server.data.folders import CURRENT_FILE, OLD_STATE, RECOVERY, FolderError, StateFolders
from kvstore.server.data.repair import Repair, decide, is_marked_corrupt, mark
from kvstore.server.members.auto_join import ServerFactory, check_cluster, join
from kvstore.server.members.bootstrap import agree_on_members
from kvstore.server.members.leader_calls import ChannelFactory
from kvstore.server.members.peers import ReportedMembers, configuration_of
from kvstore.server.members.srv_records import discovered
from kvstore.server.members.static_join import Joining, JoinRefused, ask_to_join, hear, other_peer_urls
from kvstore.settings.config import ServerConfig
from kvstore.settings.flags import LOCAL_PEER
from kvstore.state.cluster.members import ClusterTable, Member, cluster_id, member_id
from kvstore.state.cluster.versions import long, parse_minor, read_versions
from kvstore.version import ETCD_VERSION
from raft.errors import RaftError, StorageError
from raft.snapshot import repair_log
from raft.storage.base import Loaded
from raft.storage.file_system import OsFileSystem, sync_data
from raft.storage.segmented import SegmentedStorage
from raft.transport.identity import PeerIdentity
from raft.types import Configuration, HardState, SnapshotMeta

log = structlog.get_logger(__name__)

FORMAT: Final = 1  # the version of member.json and of the directory's layout
MEMBER_FILE: Final = "member.json"
LOCK_FILE: Final = "LOCK"
LOG_DIRECTORY: Final = "log"
LOST_ENTRIES_FILE: Final = "lost-entries"
FORCED_FILE: Final = "forced"
RESTORED_DIRECTORY: Final = "restored"
PART: Final = ".part"  # the suffix of a directory that a restore has not completed
# This flag is a separate file, because older releases reject unknown fields in member.json.
FEATURES_FILE: Final = "bootstrap-with-features"


class BootstrapError(Exception):
    """This process must not use this directory. The text says why and what to do."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of member.json. Ids have 64 bits and are never 0."""

    format: int
    cluster_id: int
    member_id: int
    name: str
    instance: int
    boot: int
    bootstrapped: bool
    joined: bool = False  # whether the member joined a running cluster


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenMember:
    """An open data directory, with everything that a server needs from it."""

    identity: Identity
    storage: SegmentedStorage
    loaded: Loaded
    store: MvccStore
    cluster: ClusterTable
    folders: StateFolders
    lock: int  # file descriptor; the lock is held until it is closed
    reported: ReportedMembers | None = None  # a peer's member list, used only while the local list is stale
    bootstraps_with_features: bool = False  # whether FEATURES_FILE exists

    def release(self) -> None:
        """Release the lock. Close the log and the store first."""
        os.close(self.lock)


def new_identity(config: ServerConfig, cluster: int, member: int, instance: int) -> Identity:
    return Identity(FORMAT, cluster, member, config.name, instance, boot=0, bootstrapped=False)


def random_instance() -> int:
    return secrets.randbits(63) | 1  # never 0, which stands for a member that has not started


async def open_member(
    config: ServerConfig,
    open_log: Callable[[Path], SegmentedStorage] | None = None,
    store_options: StoreOptions | None = None,
    new_instance: Callable[[], int] = random_instance,
    channel_factory: ChannelFactory = make_peer_channel,
    server_factory: ServerFactory = make_peer_server,
    before_bootstrap: Callable[[ServerConfig, ChannelFactory, ServerFactory], Awaitable[None]] | None = None,
) -> OpenMember:
    """Create or check the directory, and open log and store. Raises BootstrapError.

    channel_factory, server_factory: how to reach the other members, and be reached, for a member that joins them.
    before_bootstrap: may refuse a new cluster, or restore one into RESTORED_DIRECTORY.
    The other parameters are for tests with small segments or simulated disks and random numbers.
    """
    path = config.data_dir
    lock = take_lock(path)
    try:
        stored = adopt_restored(path) or read_identity(path)
        if config.discovery.domain:
            config = await discovered(config, has_data=stored is not None and stored.bootstrapped)

        joining = None
        is_bootstrapping = False
        if stored is None or not stored.bootstrapped:
            _check_no_restore(path)
            config, joining = await _find_cluster(config, channel_factory, server_factory)
            is_bootstrapping = joining is None
            if is_bootstrapping and before_bootstrap is not None:
                await before_bootstrap(config, channel_factory, server_factory)
                stored = adopt_restored(path) or stored  # the callback may have restored a backup
        else:
            await _check_restart(config, stored, channel_factory)

        members = first_members(config) if joining is None else joining.first
        _mark_forced(config)
        identity = _write_next_identity(path, config, members, stored, joining, new_instance)
        if is_bootstrapping:
            (path / FEATURES_FILE).touch()  # the file becomes durable with the next write of member.json

        disk = OsFileSystem(FSYNCS.timed(sync_data), WRITES.timed(os.pwritev))
        open_log = open_log or partial(SegmentedStorage, segment_bytes=config.log_segment_bytes, file_system=disk)
        options = store_options or StoreOptions()
        has_history = joining is None or joining.has_history
        open_directory = partial(_open_log_and_store, path, identity, members, has_history, lock, open_log, options)
        member = await _open_healthy(config, identity, options, open_directory, channel_factory)
        _check_address(config, member)
        return await _with_reported_members(config, member, joining, channel_factory)
    except BaseException as error:
        os.close(lock)
        if isinstance(error, JoinRefused):
            raise BootstrapError(str(error)) from error
        if isinstance(error, (RaftError, StoreError, FolderError)):
            raise BootstrapError(_describe_problem(path, str(error))) from error
        if isinstance(error, OSError):
            raise BootstrapError(_describe_os_error(path, error)) from error
        raise


def _mark_forced(config: ServerConfig) -> None:
    """Record whether this start has --force-new-cluster. That becomes durable with the next write of member.json."""
    marker = config.data_dir / FORCED_FILE
    if config.force_new_cluster:
        marker.touch()
    else:
        marker.unlink(missing_ok=True)


def adopt_restored(path: Path) -> Identity | None:
    """If a finished restore is waiting in RESTORED_DIRECTORY, move its files up into the data directory.

    The data directory itself is not replaced, because it may be a mount point. member.json is moved last, so the next
    start resumes an interrupted move. Returns the restored identity, or None if nothing was moved.
    """
    restored = path / RESTORED_DIRECTORY
    if not (restored / MEMBER_FILE).exists():
        return None
    identity = read_identity(path)
    if identity is not None and identity.bootstrapped:
        return None

    sync_directory(path)
    for source in sorted(restored.iterdir(), key=lambda source: source.name == MEMBER_FILE):
        shutil.rmtree(path / source.name, ignore_errors=True)  # remove the remains of an interrupted bootstrap
        source.replace(path / source.name)
        sync_directory(path)
    restored.rmdir()
    return read_identity(path)


def _check_no_restore(path: Path) -> None:
    for part in (Path(f"{path}{PART}"), path / (RESTORED_DIRECTORY + PART)):
        if part.exists():
            raise BootstrapError(
                f"a restore to {path} is running or was interrupted; let it finish, run it again, or delete {part}"
            )


async def _find_cluster(
    config: ServerConfig, channel_factory: ChannelFactory, server_factory: ServerFactory
) -> tuple[ServerConfig, Joining | None]:
    """Join a cluster or prepare to bootstrap one, for a member without data. Raises JoinRefused.

    Returns the settings with all initial members, and the cluster that was joined, or None when bootstrapping.
    """
    if config.join:
        _check_empty(config.data_dir)
        if config.bootstrap_expect:
            agreed_config = await agree_on_members(config, channel_factory, server_factory)
            if agreed_config is not None:
                return agreed_config, None
        return config, await join(config, channel_factory, server_factory)

    if config.initial_cluster_state == "existing":
        _check_empty(config.data_dir)
        return config, await ask_to_join(config, channel_factory)
    return config, None


async def _open_healthy(
    config: ServerConfig,
    identity: Identity,
    options: StoreOptions,
    open_directory: Callable[[], Awaitable[OpenMember]],
    channel_factory: ChannelFactory,
) -> OpenMember:
    """Open the directory. If its state is corrupt, first replace it by another member's."""
    own = PeerIdentity(identity.cluster_id, identity.member_id, identity.instance)
    repair = Repair(config=config, identity=own, options=options, channel_factory=channel_factory)
    if config.repair_from_peers:
        decide(config.data_dir)  # allows the repair of a corruption that an earlier process has only recorded
    if is_marked_corrupt(config.data_dir):
        await repair.run()

    try:
        return await open_directory()
    except StoreCorrupt as error:
        if not config.repair_from_peers:
            raise
        if not other_peer_urls(config):
            raise StoreCorrupt(f"{error}. The repair needs other members in --join or --initial-cluster") from error
        # The corrupt store cannot list the members, so the repair finds them through the settings.
        mark(config.data_dir, str(error), members=[])
    await repair.run()
    return await open_directory()


def first_members(config: ServerConfig) -> list[Member]:
    """The members of --initial-cluster with their ids, in name order."""
    token = config.initial_cluster_token
    return [Member(id=member_id(list(urls), token), name=name, peer_urls=urls) for name, urls in config.initial_cluster]


def is_log_failure(error: BaseException) -> bool:
    """Whether the error is a disk failure in the Raft log. StorageError's subclasses mean invalid content instead."""
    return type(error) is StorageError


def _describe_problem(path: Path, problem: str) -> str:
    return f"data directory {path} cannot be used: {problem}"


def _describe_os_error(path: Path, error: OSError) -> str:
    advice = "check its path, owner, mode and free space; give another --data-dir only to a member that has no data yet"
    return _describe_problem(path, f"{error.strerror or error}; {advice}")


def take_lock(path: Path) -> int:
    """Create the directory if necessary, lock it, and return the lock's file descriptor. Raises BootstrapError."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise BootstrapError(_describe_os_error(path, error)) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        # The file holds the process id of the lock's owner, which is written below.
        owner = os.pread(lock, 32, 0).decode(errors="replace").strip()
        os.close(lock)
        pid_note = f" (pid {owner})" if owner else ""
        raise BootstrapError(
            f"data directory {path} is in use by another process{pid_note}; "
            "stop that process first, or if this is another member, give it a --data-dir of its own"
        ) from None
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock


def _write_next_identity(
    path: Path,
    config: ServerConfig,
    members: list[Member],
    stored: Identity | None,
    joining: Joining | None,
    new_instance: Callable[[], int],
) -> Identity:
    """Return the member's identity with the next boot number, after writing it to the disk."""
    if joining is None:
        own_id = next(member.id for member in members if member.name == config.name)
        cluster = cluster_id([member.id for member in members])
    else:
        own_id = joining.member_id
        cluster = joining.cluster_id

    if stored is None:
        _check_empty(path)
        stored = new_identity(config, cluster, own_id, new_instance())
    elif not stored.bootstrapped:
        stored = replace(stored, cluster_id=cluster, member_id=own_id, name=config.name)

    fail("startBeforeIdentity")
    identity = replace(stored, boot=stored.boot + 1, joined=stored.joined or joining is not None)
    write_identity(path, identity)
    return identity


async def _with_reported_members(
    config: ServerConfig, member: OpenMember, joining: Joining | None, channel_factory: ChannelFactory
) -> OpenMember:
    """Attach a peer's member list if this member has not yet applied the entry that added it to the cluster.

    Until then, its own member list may lack addresses.
    """
    identity = member.identity
    if joining is not None:
        return replace(member, reported=joining.reported)
    if identity.joined and member.cluster.member(identity.member_id) is None:
        return replace(member, reported=await hear(config, identity.cluster_id, channel_factory))
    return member


def _check_empty(path: Path) -> None:
    for name in (LOG_DIRECTORY, OLD_STATE, CURRENT_FILE):
        if (path / name).exists():
            raise BootstrapError(
                f"data directory {path} has {name} but no {MEMBER_FILE}; restore that file. {RECOVERY}"
            )
    if (path / "member" / "wal").exists():
        raise BootstrapError(
            f"data directory {path} belongs to etcd, whose files kvstore cannot use; to keep its data, save a snapshot "
            "with etcd and pass it to `kvstore restore --from FILE` (docs/guides/migrate-from-etcd.md)"
        )


async def _check_restart(config: ServerConfig, stored: Identity, channel_factory: ChannelFactory) -> None:
    """Check that the member may restart on its existing data. As in etcd, the --initial-* flags are ignored."""
    path = config.data_dir
    if stored.name != config.name:
        raise BootstrapError(
            f"data directory {path} belongs to member {stored.name!r}, not to --name={config.name}; "
            f"give this member's own --data-dir, or --name={stored.name}"
        )
    with suppress(FileNotFoundError):  # the file exists only if the member must not start again
        reason = (path / LOST_ENTRIES_FILE).read_text(encoding="utf-8").strip()
        raise BootstrapError(_describe_problem(path, reason))

    names_new_cluster = config.initial_cluster_given and config.initial_cluster_state != "existing"
    if config.join:
        await check_cluster(config, stored.cluster_id, channel_factory)
    elif names_new_cluster and not stored.joined:
        own_id = next(member.id for member in first_members(config) if member.name == config.name)
        if own_id != stored.member_id:
            await check_cluster(config, stored.cluster_id, channel_factory)
            log.warning(
                "ignoring --initial-cluster and --initial-cluster-token, because this member already has data",
                cluster=f"{stored.cluster_id:x}",
            )


def _check_address(config: ServerConfig, member: OpenMember) -> None:
    """Warn if the peer URLs that the cluster has recorded for this member differ from those in its settings."""
    row = member.cluster.member(member.identity.member_id)
    if row is None:
        return

    urls = config.initial_advertise_peer_urls
    are_given = bool(urls) and urls != (LOCAL_PEER,)  # LOCAL_PEER is the default
    if are_given and sorted(row.peer_urls) != sorted(urls):
        log.warning(
            "this member's data has other peer URLs for it than --initial-advertise-peer-urls",
            peer_urls=list(row.peer_urls),
            what_to_do=f"unless that is done already: kvctl member update {row.id:x} --peer-urls={','.join(urls)}; "
            "if most members have moved, see docs/operations/membership.md#change-a-members-address",
        )

    if config.initial_cluster_given:
        known_urls = {url for peer in member.cluster.members() for url in peer.peer_urls}
        unknown = [peer.name for peer in first_members(config) if known_urls.isdisjoint(peer.peer_urls)]
        if unknown:  # this is normal after a removal
            log.info("--initial-cluster adds no members once there is data; see `kvctl member add`", ignored=unknown)


def read_identity(path: Path) -> Identity | None:
    try:
        text = (path / MEMBER_FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    try:
        fields = json.loads(text)
        if fields["format"] != FORMAT:
            raise BootstrapError(
                f"data directory {path} has format {fields['format']}, but this version supports {FORMAT}; "
                "run the version that wrote it, or a newer one"
            )
        for name in ("cluster_id", "member_id", "instance"):
            fields[name] = int(fields[name], 16)
        return Identity(**fields)
    except (ValueError, KeyError, TypeError) as error:
        raise BootstrapError(
            f"{path / MEMBER_FILE} is corrupt ({error}); restore it from a copy. {RECOVERY}"
        ) from error


def write_identity(path: Path, identity: Identity) -> None:
    """Write member.json atomically and durably."""
    fields = asdict(identity)
    for name in ("cluster_id", "member_id", "instance"):
        fields[name] = f"{fields[name]:016x}"
    replace_durably(path / MEMBER_FILE, json.dumps(fields, indent=2))


def _check_version(store: MvccStore) -> None:
    """Refuse to start if this release is older than the cluster version, since it may not understand all entries."""
    cluster = read_versions(store.get).cluster
    own = parse_minor(ETCD_VERSION)
    if cluster is None or own is None:
        return
    if cluster > own:
        raise BootstrapError(
            f"the cluster is at version {long(cluster)} and this member at {ETCD_VERSION}: start a newer release, or "
            f"downgrade the cluster first (kvctl downgrade enable)"
        )


async def _open_log_and_store(
    path: Path,
    identity: Identity,
    members: list[Member],
    has_history: bool,
    lock: int,
    open_log: Callable[[Path], SegmentedStorage],
    store_options: StoreOptions,
) -> OpenMember:
    """Open the log and the store, write their first rows if they are new, and check that they fit together."""
    storage = open_log(path / LOG_DIRECTORY)
    store: MvccStore | None = None
    try:
        loaded = storage.load()
        folders = StateFolders(path)
        store = MvccStore.open(folders.find(), store_options)
        cluster = ClusterTable(store)

        if not identity.bootstrapped:
            configuration = Configuration(tuple(member.id for member in members))
            storage.reset(0, 0, configuration)  # an empty log: index 0, term 0
            loaded = Loaded(hard_state=HardState(term=0, vote=0, commit=0), configuration=configuration)
            cluster.bootstrap(members, has_history=has_history)
            await store.flush()
            identity = replace(identity, bootstrapped=True)
            write_identity(path, identity)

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
        lock=lock,
        bootstraps_with_features=(path / FEATURES_FILE).exists(),
    )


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
