"""Repair: a member with a corrupt state copies the state of a healthy member before it serves again.

    DATA/damaged    the state must not be used, and why; written when other members or RocksDB detect corruption
    DATA/suspect    the same, but written without --repair-from-peers; a start with that flag settles it
    DATA/repaired   the state was replaced, and is compared with the peers once more before the member serves

Only the state is replaced. The log, term and vote are kept, because a member that forgot them could help to elect a
leader that lacks acknowledged writes. The copy has every entry that was committed when it was requested. So if the kept
log ends before the copy or conflicts with it, the start can safely reset that log (log_and_store.py).

While the correct state is unknown (witnesses.py), nothing is replaced, unless an operator names the source. A store
that cannot be read is no copy that could be lost, so the state of any majority of the voters may replace it.

A named source may have no quorum while this member is down. Its copy need only reach the beginning of the kept log.
"""

import asyncio
import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from kvstore.common.fsync import replace_durably, sync_directory
from kvstore.common.paths import exists
from kvstore.errors import Code, KvError
from kvstore.pb.rpc_pb2 import HashKVRequest, HashKVResponse
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.snapshots.fetching import begin_in_folder, fetch
from kvstore.store.data.snapshots.snapshot_writer import FolderWriter
from kvstore.store.data.witnesses import confirm_copy, correct_group, query_copies, unconfirmed_copy
from kvstore.store.joining.static_join import query_member_list, reachable_urls
from kvstore.store.membership.leader_calls import HASH_KV, Ask, ChannelFactory, MemberChannels, query
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc.slices import in_thread
from kvstore.store.state.mvcc.store import MvccStore, StoreCorrupt, StoreOptions
from raft.snapshot import SnapshotFailed
from raft.transport.identity import PeerIdentity

log = structlog.get_logger(__name__)

DAMAGED: Final = "damaged"
DOUBTFUL: Final = "suspect"
REPAIRED: Final = "repaired"
HASH_SECONDS: Final = 600.0  # a member may need this long to read all of its data
RETRY_SECONDS: Final = 2.0
_SCAN_ROWS: Final = 4096  # rows that are read at once
_CURRENT_REVISION: Final = 0  # as the revision of a HashKV request

NO_MAJORITY: Final = KvError(
    Code.FAILED_PRECONDITION,
    "etcdserver: no majority of the members has the same data, so the correct state is unknown; start the members that "
    "are down, or name the good member with `kvctl check --repair --from NAME`",
)
MAY_BE_CORRUPT: Final = KvError(
    Code.UNAVAILABLE, "kvstore: this member is starting, or has failed to read its store and needs --repair-from-peers"
)


# The marker files


def mark(path: Path, reason: str, members: list[MemberRecord], *, is_decided: bool = True, source: int = 0) -> None:
    """Mark the state in this data directory as corrupt, and record the members that can provide a copy.

    If `is_decided` is false, the repair waits for a start with --repair-from-peers. `source` is the member that an
    operator has named, if any.
    """
    urls = [url for member in members for url in member.peer_urls]
    text = json.dumps({"reason": reason, "peer_urls": urls, "source": source}) + "\n"
    replace_durably(path / (DAMAGED if is_decided else DOUBTFUL), text)


def is_marked_doubtful(path: Path) -> bool:
    return exists(path / DOUBTFUL)


def is_marked_corrupt(path: Path) -> bool:
    return exists(path / DAMAGED)


def is_repaired(path: Path) -> bool:
    return exists(path / REPAIRED)


def named_source(path: Path) -> int:
    """Return the member that an operator has named as the source of the completed repair, or 0."""
    return int(json.loads((path / REPAIRED).read_bytes()).get("source", 0))


def finish_repair(path: Path) -> None:
    """Record that the repaired state matches the peers', which completes the repair."""
    (path / REPAIRED).unlink()
    sync_directory(path)


# Finding the healthy members


async def majority_with_same_hash(
    ask: Ask, members: list[MemberRecord], own_id: int, *, trusts_copies: bool = False
) -> list[int]:
    """Return other members that have the correct data, the voters first. Raises NO_MAJORITY.

    `ask` calls an RPC of another member.
    """
    others = sorted([member for member in members if member.id != own_id], key=lambda member: member.is_learner)
    hashes: dict[int, HashKVResponse] = {}
    # The learners are queried only if they are needed, since one that hangs would delay the repair.
    for are_learners in (False, True):
        await _add_hashes(ask, [member.id for member in others if member.is_learner == are_learners], hashes)
        scoped = {member: (response.hash, response.compact_revision) for member, response in hashes.items()}
        copies = {} if trusts_copies else await query_copies(ask, hashes)
        if correct := correct_group(scoped, members, copies):
            return [member.id for member in others if member.id in correct]
    raise NO_MAJORITY.fresh()


async def _add_hashes(ask: Ask, members: list[int], hashes: dict[int, HashKVResponse]) -> None:
    """Add the hash of each member that responds. The first of all hashes determines the revision."""
    waiting = list(members)
    while waiting:
        revision = next((response.hash_revision for response in hashes.values()), _CURRENT_REVISION)
        batch = waiting if hashes else waiting[:1]
        waiting = waiting[len(batch) :]
        responses = await asyncio.gather(*[_query_hash(ask, member, revision) for member in batch])
        for member, response in zip(batch, responses, strict=True):
            if not isinstance(response, KvError):
                hashes[member] = response


async def _query_hash(ask: Ask, member: int, revision: int) -> HashKVResponse | KvError:
    """Return a member's hash, or an error if the member is unreachable or has found its own data to be corrupt."""
    request = HashKVRequest(revision=revision).SerializeToString()
    return await query(ask, member, HASH_KV, request, HASH_SECONDS, HashKVResponse)


# Copying their state


@dataclass(frozen=True, slots=True, kw_only=True)
class Repair:
    """Repairs one data directory while no member runs on it."""

    config: ServerConfig
    identity: PeerIdentity
    options: StoreOptions
    channel_factory: ChannelFactory
    first_log_index: Callable[[], int]  # reads the kept log

    async def settle_suspicion(self) -> None:
        """Act on a read that failed in an earlier process. A store that is readable now does not wait for a repair."""
        path = self.config.data_dir
        if not await self._is_store_readable():
            (path / DOUBTFUL).replace(path / DAMAGED)
        elif await self._try_repair(json.loads((path / DOUBTFUL).read_bytes())["peer_urls"]):
            (path / DOUBTFUL).replace(path / REPAIRED)
        else:
            log.warning("keeping this member's store, all of which can be read now")
            (path / DOUBTFUL).unlink()
        await in_thread(lambda: sync_directory(path))

    async def run(self) -> None:
        """Try the repair repeatedly until the directory has a healthy state."""
        path = self.config.data_dir
        marker = json.loads((path / DAMAGED).read_bytes())
        log.warning("repairing this member from its peers before serving", reason=marker["reason"])
        while not await self._try_repair(marker["peer_urls"], marker.get("source", 0)):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_SECONDS)
        if marker.get("source"):  # the operator vouches for it
            confirm_copy(path, unconfirmed_copy(path))
        (path / DOUBTFUL).unlink(missing_ok=True)
        (path / DAMAGED).replace(path / REPAIRED)
        await in_thread(lambda: sync_directory(path))

    async def _try_repair(self, urls: list[str], source: int = 0) -> bool:
        # The member list in the corrupt state cannot be trusted, so get one from the peers.
        reported = await query_member_list(self.config, self.identity.cluster_id, self.channel_factory, urls)
        if reported is None:
            log.warning("no other member is reachable yet")
            return False

        others = [member for member in reported.members if member.id != self.identity.node_id]
        url_by_member = await reachable_urls(others, self.channel_factory)
        channels = MemberChannels(self.identity, self.channel_factory, url_by_member.get)
        try:
            if source:
                return await self._copy_state(channels.ask, [source], index=self.first_log_index())
            sources = await self._find_sources(channels.ask, reported.members)
            return await self._copy_state(channels.ask, sources)
        except KvError as error:
            log.warning("this member cannot be repaired yet", reason=error.message)
        finally:
            await channels.close()
        return False

    async def _find_sources(self, ask: Ask, members: list[MemberRecord]) -> list[int]:
        """Return the members whose state may replace this member's. Raises NO_MAJORITY."""
        own_id = self.identity.node_id
        try:
            return await majority_with_same_hash(ask, members, own_id)
        except KvError:
            if await self._is_store_readable():
                raise
        voters = [member for member in members if not member.is_learner]
        return await majority_with_same_hash(ask, voters, own_id, trusts_copies=True)

    async def _is_store_readable(self) -> bool:
        """Read all rows. The marker file cannot tell, since the member may have served since it was written."""
        try:
            with closing(MvccStore.open(StateFolders(self.config.data_dir).open_current(), self.options)) as store:
                for kind in range(255):  # a row's first byte; a scan covers rows of one kind
                    scan = store.engine.scan(bytes([kind]), bytes([kind + 1]))
                    while scan.rows(_SCAN_ROWS):  # noqa: ASYNC110
                        await asyncio.sleep(0)
                return bool(ClusterTable(store).cluster_id)  # a missing store opens as an empty one
        except StoreCorrupt:
            return False

    async def _copy_state(self, ask: Ask, members: list[int], index: int = 0) -> bool:
        """Replace this member's state by a copy from `members`, as in `fetch`. Returns whether that succeeded."""
        folders = StateFolders(self.config.data_dir)
        folders.open_current()
        writer = FolderWriter(folders, self.identity.cluster_id, self.options)
        try:
            # An interrupted repair may have left a complete copy, which would block the new copy.
            await in_thread(folders.remove_orphans)
            meta = await fetch(ask, self.identity.node_id, members, begin_in_folder(writer), index=index)
        except (SnapshotFailed, OSError) as error:
            log.warning("could not copy the state of another member", reason=str(error))
            return False
        await in_thread(lambda: folders.switch_to(meta.index))
        log.info("copied the state of another member", index=meta.index)
        return True
