"""Opens a member's data directory: creates it at the first start, and validates it at every start.

1. Lock the directory (layout.py, which also lists its files).
2. Find out whether the member restarts, joins a running cluster, or bootstraps a new one.
3. Write the member's identity with the next boot number (identity.py).
4. Open the log and the store (log_and_store.py). A corrupt store may first be repaired from the peers (repair.py).

To *bootstrap* is to create a new cluster. Two names use the word more widely: `Identity.bootstrapped` says that the
directory is fully initialised, also after a join, and every refusal to start is a BootstrapError that says what to do.
"""

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeAlias

from kvstore.common import failpoints
from kvstore.common.histogram import FSYNCS, WRITES
from kvstore.rpc import make_peer_channel, make_peer_server
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import FolderError
from kvstore.store.data.identity import (
    Identity,
    adopt_restored,
    first_members,
    new_identity,
    random_instance,
    read_identity,
    write_identity,
)
from kvstore.store.data.layout import (
    FEATURES_FILE,
    FORCED_FILE,
    LOCK_FILE,
    BootstrapError,
    describe_os_error,
    describe_problem,
    take_lock,
)
from kvstore.store.data.log_and_store import Opener, OpenMember
from kvstore.store.data.repair import Repair, is_marked_corrupt, is_marked_doubtful
from kvstore.store.data.repair import mark as mark_corrupt
from kvstore.store.data.start_checks import (
    check_empty,
    check_key_suits_peers,
    check_no_restore,
    check_restart,
    warn_of_changed_urls,
)
from kvstore.store.joining.auto_join import ServerFactory, join
from kvstore.store.joining.bootstrap import BeforePromise, agree_on_members
from kvstore.store.joining.srv_records import with_discovered_peers
from kvstore.store.joining.static_join import Joining, JoinRefused, ask_to_join, other_peer_urls, query_member_list
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.membership.member_lists import ReportedMembers
from kvstore.store.membership.rejections import REMOVED_FILE
from kvstore.store.state.cluster.members import MemberRecord, cluster_id
from kvstore.store.state.mvcc.store import StoreCorrupt, StoreError, StoreOptions
from raft.errors import RaftError, StorageError
from raft.storage.file_system import OsFileSystem, sync_data
from raft.storage.segmented import SegmentedStorage
from raft.transport.identity import PeerIdentity

__all__ = ["LOCK_FILE", "BootstrapError", "Identity", "OpenMember", "first_members", "is_log_failure", "open_member"]

BeforeBootstrap: TypeAlias = Callable[[ServerConfig, ChannelFactory, ServerFactory], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _Start:
    """How a member starts. If it neither joins nor bootstraps a cluster, it restarts."""

    config: ServerConfig  # the settings, including any peers that were discovered
    stored: Identity | None  # what member.json held before this start
    joining: Joining | None = None  # what the running cluster has told a member that joins it
    is_bootstrapping: bool = False

    @property
    def first_members(self) -> list[MemberRecord]:
        """The members with which the cluster was bootstrapped."""
        return first_members(self.config) if self.joining is None else self.joining.initial_members

    @property
    def has_history(self) -> bool:
        """Whether a new store begins with the history's state row. A joining member must begin as its peers did."""
        return self.joining is None or self.joining.has_history


async def open_member(
    config: ServerConfig,
    open_log: Callable[[Path], SegmentedStorage] | None = None,
    store_options: StoreOptions | None = None,
    new_instance: Callable[[], int] = random_instance,
    channel_factory: ChannelFactory = make_peer_channel,
    server_factory: ServerFactory = make_peer_server,
    before_bootstrap: BeforeBootstrap | None = None,
    before_promise: BeforePromise | None = None,
) -> OpenMember:
    """Create or check the directory, and open log and store. Raises BootstrapError.

    channel_factory, server_factory: how to reach the other members, and be reached, for a member that joins them.
    before_bootstrap: may refuse a new cluster, or restore one into RESTORED_DIRECTORY.
    before_promise: with --bootstrap-expect, may refuse a new cluster while the others still depend on this member.
    The other parameters are for tests with small segments or simulated disks and random numbers.
    """
    lock = take_lock(config.data_dir)
    with _as_bootstrap_errors(config.data_dir), ExitStack() as on_failure:
        on_failure.callback(os.close, lock)
        start = await _prepare_start(config, channel_factory, server_factory, before_bootstrap, before_promise)
        identity = _record_start(start, new_instance)
        opener = Opener(
            path=config.data_dir,
            lock=lock,
            identity=identity,
            open_log=open_log or partial(_open_log_on_disk, config),
            store_options=store_options or StoreOptions(),
            first_members=start.first_members,
            has_history=start.has_history,
        )
        opened = await _open_healthy(start.config, opener, channel_factory)
        check_key_suits_peers(start.config, opened.cluster, identity.member_id)
        warn_of_changed_urls(start.config, opened.cluster, identity.member_id)
        reported = await _reported_members(start, opened, channel_factory)
        # The file keeps supervisors from starting this member. If it is still removed, it writes the file again.
        (config.data_dir / REMOVED_FILE).unlink(missing_ok=True)
        on_failure.pop_all()
    return replace(opened, reported=reported)


def is_log_failure(error: BaseException) -> bool:
    """Whether the error is a disk failure in the Raft log. StorageError's subclasses mean invalid content instead."""
    return type(error) is StorageError


@contextmanager
def _as_bootstrap_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except JoinRefused as error:
        raise BootstrapError(str(error)) from error
    except (RaftError, StoreError, FolderError) as error:
        raise BootstrapError(describe_problem(path, str(error))) from error
    except OSError as error:
        raise BootstrapError(describe_os_error(path, error)) from error


# Restarting, joining or bootstrapping


async def _prepare_start(
    config: ServerConfig,
    channel_factory: ChannelFactory,
    server_factory: ServerFactory,
    before_bootstrap: BeforeBootstrap | None,
    before_promise: BeforePromise | None,
) -> _Start:
    path = config.data_dir
    stored = adopt_restored(path) or read_identity(path)
    if config.discovery.domain:
        config = await with_discovered_peers(config, has_data=stored is not None and stored.bootstrapped)

    if stored is not None and stored.bootstrapped:
        await check_restart(config, stored, channel_factory)
        return _Start(config, stored)

    check_no_restore(path)
    if stored is None:  # otherwise the files are those of an interrupted first start
        check_empty(path)
    start = await _find_cluster(config, stored, channel_factory, server_factory, before_promise)
    if start.is_bootstrapping and before_bootstrap is not None:
        await before_bootstrap(start.config, channel_factory, server_factory)
        return replace(start, stored=adopt_restored(path) or stored)  # the callback may have restored a backup
    return start


async def _find_cluster(
    config: ServerConfig,
    stored: Identity | None,
    channel_factory: ChannelFactory,
    server_factory: ServerFactory,
    before_promise: BeforePromise | None,
) -> _Start:
    """Join a cluster or prepare to bootstrap one, for a member without data. Raises JoinRefused."""
    if config.join:
        if config.bootstrap_expect:
            agreed_config = await agree_on_members(config, channel_factory, server_factory, before_promise)
            if agreed_config is not None:  # otherwise there is a cluster already, which this member joins
                return _Start(agreed_config, stored, is_bootstrapping=True)
        joining = await join(config, channel_factory, server_factory)  # the cluster adds this member on its request
        return _Start(config, stored, joining=joining)

    if config.initial_cluster_state == "existing":
        joining = await ask_to_join(config, channel_factory)  # etcd's way: an operator has already added this member
        return _Start(config, stored, joining=joining)
    return _Start(config, stored, is_bootstrapping=True)


# The identity


def _record_start(start: _Start, new_instance: Callable[[], int]) -> Identity:
    """Write and return the identity for this start, and update the marker files."""
    path = start.config.data_dir
    # This marker tells the next start that this one was forced. `write_identity` fsyncs the directory for it.
    if start.config.force_new_cluster:
        (path / FORCED_FILE).touch()
    else:
        (path / FORCED_FILE).unlink(missing_ok=True)

    previous = _stored_or_new_identity(start, new_instance)
    failpoints.fail("startBeforeIdentity")
    has_joined = previous.joined or start.joining is not None
    identity = replace(previous, boot=previous.boot + 1, joined=has_joined)
    write_identity(path, identity)

    if start.is_bootstrapping:
        # This marker lets the cluster's first entry set the feature level. It becomes durable with the next write of
        # member.json, which declares the directory initialised.
        (path / FEATURES_FILE).touch()
    return identity


def _stored_or_new_identity(start: _Start, new_instance: Callable[[], int]) -> Identity:
    """Return the stored identity, or a new one. The ids are not final until the directory is initialised."""
    config = start.config
    if start.joining is None:
        own_id = next(member.id for member in start.first_members if member.name == config.name)
        own_cluster_id = cluster_id([member.id for member in start.first_members])
    else:
        own_id = start.joining.member_id
        own_cluster_id = start.joining.cluster_id

    if start.stored is None:
        return new_identity(config, own_cluster_id, own_id, new_instance())
    if not start.stored.bootstrapped:  # the first start was interrupted, and the settings may have changed since
        return replace(start.stored, cluster_id=own_cluster_id, member_id=own_id, name=config.name)
    return start.stored


# The log and the store


def _open_log_on_disk(config: ServerConfig, path: Path) -> SegmentedStorage:
    disk = OsFileSystem(FSYNCS.timed(sync_data), WRITES.timed(os.pwritev))
    return SegmentedStorage(path, segment_bytes=config.log_segment_bytes, file_system=disk)


async def _open_healthy(config: ServerConfig, opener: Opener, channel_factory: ChannelFactory) -> OpenMember:
    """Open the directory. If its state is corrupt, first replace it by another member's."""
    identity = PeerIdentity(opener.identity.cluster_id, opener.identity.member_id, opener.identity.instance)
    repair = Repair(
        config=config,
        identity=identity,
        options=opener.store_options,
        channel_factory=channel_factory,
        first_log_index=opener.first_log_index,
    )
    if config.repair_from_peers and is_marked_doubtful(config.data_dir) and not is_marked_corrupt(config.data_dir):
        await repair.settle_suspicion()
    if is_marked_corrupt(config.data_dir):
        await repair.run()

    try:
        return await opener.open()
    except StoreCorrupt as error:
        if not config.repair_from_peers:
            raise
        if not other_peer_urls(config):
            raise StoreCorrupt(f"{error}. The repair needs other members in --join or --initial-cluster") from error
        # The corrupt store cannot list the members, so the repair finds them through the settings.
        mark_corrupt(config.data_dir, str(error), members=[])

    # The store has turned out to be corrupt, so repair it and try once more.
    await repair.run()
    return await opener.open()


async def _reported_members(
    start: _Start, opened: OpenMember, channel_factory: ChannelFactory
) -> ReportedMembers | None:
    """Return a peer's member list if this member has not yet applied the entry that added it to the cluster.

    Until then, its own member list may lack addresses.
    """
    if start.joining is not None:
        return start.joining.reported
    identity = opened.identity
    if identity.joined and opened.cluster.member(identity.member_id) is None:
        return await query_member_list(start.config, identity.cluster_id, channel_factory)
    return None
