"""Catch-up: a member that needs a snapshot fetches it from followers, so that the leader has time for writes.

    leader --CatchUp(followers)--> the member --OpenState, ReadState--> followers     (fetching.py)

Installation is the same as for a snapshot from the leader (raft/receiving.py). The leader sends its own snapshot if no
follower can provide one.
"""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Final, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.errors import TIMEOUT, TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.pb.peer_pb2 import CatchUpRequest, CatchUpResponse
from kvstore.server.data.fetching import fetch
from kvstore.server.members.leader_calls import CATCH_UP, LeaderCalls
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from raft.core.progress import ProgressState
from raft.snapshot import SnapshotArrival, SnapshotFailed, SnapshotHeader

log = structlog.get_logger(__name__)

# Maximum duration of a CatchUp call, so that the leader soon notices a lost member. The fetch may continue afterwards.
RESPONSE_SECONDS: Final = 2.0
ASK_SECONDS: Final = 10.0  # the leader's timeout for that call

ANOTHER_LEADER: Final = KvError(Code.ABORTED, "etcdserver: the catch-up was superseded by another leader's request")


@final
class CatchUp:
    """Both sides of the RPC CatchUp: the leader's, and that of the member that needs a snapshot."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._fetching: asyncio.Task[KvError | None] | None = None
        self._requested_by = (0, 0)  # the id and the term of the leader that requested the current fetch
        calls.methods[CATCH_UP] = self._answer

    # The leader

    async def depute(self, peer: int, term: int) -> bool:
        """Have `peer` fetch a snapshot from followers, and return whether it did. Implements raft.sending.Deputy."""
        sources = self._sources(peer)
        if not sources:
            return False
        name = self._peers.name_of(peer)
        request = CatchUpRequest(leader=self._replica.member_id, term=term, sources=sources).SerializeToString()
        try:
            while not await self._request_catch_up(peer, request):
                pass  # no pause is needed, since the peer delays each response for up to RESPONSE_SECONDS
        except KvError as error:
            # The peer is unreachable, so the leader could not send to it either.
            if error in (TIMEOUT, TIMEOUT_CONNECTION_LOST):
                raise SnapshotFailed(error.message) from error
            log.info("no follower can provide a snapshot; the leader sends its own", member=name, reason=error.message)
            return False
        log.info("member received a snapshot from followers", member=name)
        return True

    async def _request_catch_up(self, peer: int, request: bytes) -> bool:
        """Have the peer start or continue its fetch, and return whether it has installed the snapshot."""
        return CatchUpResponse.FromString(await self._calls.ask(peer, CATCH_UP, request, ASK_SECONDS)).installed

    def _sources(self, peer: int) -> list[int]:
        """Return the connected followers that are replicating, sorted by log length, longest first."""
        connected = {link.member for link in self._peers.links() if link.is_connected}
        connected.discard(peer)
        followers = []
        for member, progress in self._replica.node.status().progress.items():
            if member in connected and progress.state is ProgressState.REPLICATE:
                followers.append((progress.match_index, member))
        return [member for _, member in sorted(followers, reverse=True)]

    # The member that needs the snapshot

    async def _answer(self, raw: bytes) -> bytes:
        """Start the fetch unless it is running, wait for it briefly, and report whether the snapshot is installed."""
        request = CatchUpRequest.FromString(raw)
        if self._fetching is None or self._requested_by != (request.leader, request.term):
            self.stop()
            self._requested_by = request.leader, request.term
            self._fetching = asyncio.create_task(self._fetch(request))

        fetching = self._fetching
        await asyncio.wait([fetching], timeout=RESPONSE_SECONDS)
        if not fetching.done():
            return CatchUpResponse(installed=False).SerializeToString()
        if self._fetching is not fetching:
            raise ANOTHER_LEADER.fresh()

        self._fetching = None
        error = fetching.result()
        if error is not None:
            raise error.fresh()
        return CatchUpResponse(installed=True).SerializeToString()

    async def _fetch(self, request: CatchUpRequest) -> KvError | None:
        """Fetch and install the snapshot. An error is returned, since no call may be waiting for this task."""

        async def begin(header: SnapshotHeader) -> SnapshotArrival:
            """Receive the snapshot as if it came from the leader, so that the leader gets the acknowledgement."""
            return await self._replica.node.receiver.begin(replace(header, sender=request.leader, term=request.term))

        try:
            await fail_async("catchUpBeforeOpen")
            meter = partial(self._peers.traffic.transfer, "receive")
            await fetch(self._calls.ask, self._replica.member_id, list(request.sources), begin, meter)
        except KvError as error:
            return error
        except (SnapshotFailed, OSError) as error:
            return KvError(Code.ABORTED, f"etcdserver: {error}")
        return None

    def stop(self) -> None:
        if self._fetching is not None:
            self._fetching.cancel()
            self._fetching = None
