"""Catch-up: a member that needs a snapshot fetches it, from a follower if possible, to spare the leader.

    leader --CatchUp(followers, index)--> the member --OpenState, ReadState--> a follower, or the leader  (fetching.py)

The leader keeps its log after `index` meanwhile, and the snapshot includes that entry. If the call fails with an error,
the leader pushes its own snapshot as the raft library does (raft/sending.py).
"""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Final, final

import structlog

from kvstore.common.descriptors import log_files_max
from kvstore.common.failpoints import fail_async
from kvstore.common.headroom import DISK_RESERVE_BYTES, free_disk_bytes
from kvstore.errors import TIMEOUT, TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.pb.peer_pb2 import CatchUpRequest, CatchUpResponse
from kvstore.store.data.snapshots.fetching import fetch
from kvstore.store.data.snapshots.sharing import FOUND_CORRUPT
from kvstore.store.data.snapshots.stalls import TimedArrival, unless_stalled
from kvstore.store.membership.leader_calls import CATCH_UP, LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import corrupt_members
from raft.core.progress import ProgressState
from raft.snapshot import SnapshotArrival, SnapshotFailed, SnapshotHeader

log = structlog.get_logger(__name__)

# Maximum duration of a CatchUp call, so that the leader soon notices a lost member. The fetch may continue afterwards.
RESPONSE_SECONDS: Final = 2.0
ASK_SECONDS: Final = 10.0  # the leader's timeout for that call
KEPT_LOG_BYTES_MIN: Final = 1 << 30  # the reserved descriptors cover this much log, even under a limit of 1,024

SUPERSEDED: Final = KvError(Code.ABORTED, "etcdserver: the catch-up was superseded by a later request")


@final
class CatchUp:
    """Both sides of the RPC CatchUp: the leader's, and that of the member that needs a snapshot."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._fetching: asyncio.Task[str] | None = None
        self._request = CatchUpRequest()  # the request for the current fetch
        self._last_source = 0
        calls.methods[CATCH_UP] = self._answer
        replica.node.limit_pinned_log(self._room_for_log)

    # The leader

    def _room_for_log(self) -> int:
        """The log for a receiver may take half of the room on the disk. Each of its files also holds a descriptor."""
        config = self._replica.config
        on_disk = max(free_disk_bytes(config.data_dir) - DISK_RESERVE_BYTES, 0)
        in_open_files = max(log_files_max() * config.log_segment_bytes, KEPT_LOG_BYTES_MIN)
        return min(on_disk, in_open_files)

    async def depute(self, peer: int, term: int) -> bool:
        """Have `peer` fetch a snapshot, and return whether it did. Implements raft.sending.Deputy."""
        replica = self._replica
        name = self._peers.name_of(peer)
        index = replica.node.status().commit
        request = CatchUpRequest(leader=replica.member_id, term=term, sources=self._sources(peer), index=index)
        try:
            # No pause is needed, since the peer delays each response for up to RESPONSE_SECONDS.
            while not await self._request_catch_up(peer, request.SerializeToString()):
                if replica.log.first_index > index + 1:
                    # A new attempt keeps the files that have arrived, whereas they are lost to it once installed.
                    raise SnapshotFailed(
                        "the log after it was deleted, for lack of disk space or file descriptors, or for an erasure"
                    )
        except KvError as error:
            # The peer is unreachable, so the leader could not send to it either.
            if error in (TIMEOUT, TIMEOUT_CONNECTION_LOST):
                raise SnapshotFailed(error.message) from error
            if replica.member_id in corrupt_members(replica.store):
                raise SnapshotFailed(FOUND_CORRUPT.message) from error
            log.info("member cannot fetch a snapshot; the leader sends its own", member=name, reason=error.message)
            return False
        log.info("member has fetched and installed its snapshot", member=name)
        return True

    async def _request_catch_up(self, peer: int, request: bytes) -> bool:
        """Have the peer start or continue its fetch, and return whether it has installed the snapshot."""
        response = CatchUpResponse.FromString(await self._calls.ask(peer, CATCH_UP, request, ASK_SECONDS))
        if response.failure:
            raise SnapshotFailed(response.failure)
        return response.installed

    def _sources(self, peer: int) -> list[int]:
        """Return the followers that neither are corrupt nor need a snapshot themselves.

        The peer can resume only from its last source. So the order is fixed, and a new leader includes the followers
        that it is still probing.
        """
        connected = {link.member for link in self._peers.links() if link.is_connected}
        connected.discard(peer)
        connected -= corrupt_members(self._replica.store)
        followers = []
        for member, progress in self._replica.node.status().progress.items():
            if member in connected and progress.state is not ProgressState.SNAPSHOT:
                followers.append(member)
        return sorted(followers)

    # The member that needs the snapshot

    async def _answer(self, raw: bytes) -> bytes:
        """Start the fetch unless it is running, wait for it briefly, and report whether the snapshot is installed."""
        try:
            await fail_async("catchUpBeforeOpen")
        except OSError as error:
            raise KvError(Code.ABORTED, f"etcdserver: {error}") from error

        request = CatchUpRequest.FromString(raw)
        # The leader keeps no log between two attempts, so each of them needs a new frozen copy.
        if self._fetching is None or self._request != request:
            self.stop()
            self._request = request
            self._fetching = asyncio.create_task(self._fetch(request))

        fetching = self._fetching
        await asyncio.wait([fetching], timeout=RESPONSE_SECONDS)
        if not fetching.done():
            return CatchUpResponse(installed=False).SerializeToString()
        if self._fetching is not fetching:
            raise SUPERSEDED.fresh()

        self._fetching = None
        failure = fetching.result()
        return CatchUpResponse(installed=not failure, failure=failure).SerializeToString()

    async def _fetch(self, request: CatchUpRequest) -> str:
        """Fetch and install the snapshot. A failure's reason is returned, since no call may wait for this task."""

        async def begin(header: SnapshotHeader) -> SnapshotArrival:
            """Receive the snapshot as if it came from the leader, so that the leader gets the acknowledgement."""
            from_leader = replace(header, sender=request.leader, term=request.term)
            arrival = await unless_stalled(self._replica.node.receiver.begin(from_leader))
            self._last_source = header.sender
            return TimedArrival(arrival)

        sources = [*request.sources, request.leader]
        # Only the source of an interrupted fetch has the files that have already arrived, so it goes first.
        sources.sort(key=lambda source: source != self._last_source)
        try:
            meter = partial(self._peers.traffic.transfer, "receive")
            await fetch(self._calls.ask, self._replica.member_id, sources, begin, meter, request.index)
        except (SnapshotFailed, OSError) as error:
            log.warning("could not catch up from a snapshot", reason=str(error))
            return str(error)
        self._last_source = 0
        return ""

    def stop(self) -> None:
        if self._fetching is not None:
            self._fetching.cancel()
            self._fetching = None
