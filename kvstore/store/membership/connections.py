"""Tells Raft's transport which peers to connect to, and tracks since when each has been connected or disconnected.

All times are monotonic seconds.
"""

from typing import Final, NamedTuple, final

import structlog

from kvstore.store.membership.member_lists import MemberLists
from kvstore.store.membership.traffic import PeerTraffic
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord
from raft.transport.grpc import GrpcTransport
from raft.types import NodeId

log = structlog.get_logger(__name__)

LEAVING_ELECTIONS: Final = 2  # election timeouts to wait before closing the streams to a removed member


class _Leaving(NamedTuple):
    """A removed member, and the monotonic time until which its streams stay open."""

    member: MemberRecord
    until: float


@final
class Connections:
    def __init__(self, replica: Replica, transport: GrpcTransport, lists: MemberLists, traffic: PeerTraffic) -> None:
        self._replica = replica
        self._transport = transport
        self._lists = lists
        self._traffic = traffic
        self.connected_at: dict[NodeId, float] = {}  # has only the peers that are connected now
        self.changed_at: dict[NodeId, float] = {}  # when each peer last connected or disconnected, or became known
        self._leaving: dict[NodeId, _Leaving] = {}

    def refresh(self, newly_removed: list[MemberRecord]) -> None:
        """Connect to the known members. Call this when they have changed, or if `has_streams_to_close`."""
        now = self._replica.now()
        self.changed_at = {peer: self.changed_at.get(peer, now) for peer in self._lists.known}
        self._keep_streams_to(newly_removed)
        self._update_transport()

    def _keep_streams_to(self, removed: list[MemberRecord]) -> None:
        """Keep the streams to removed members open briefly, so that the leader can tell them of their removal.

        See raft/core/membership.py.
        """
        replica = self._replica
        now = replica.now()
        self._leaving = {node_id: leaving for node_id, leaving in self._leaving.items() if leaving.until > now}
        seconds = LEAVING_ELECTIONS * replica.config.election_timeout / 1000
        for member in removed:
            self._leaving[member.id] = _Leaving(member, now + seconds)

    def _update_transport(self) -> None:
        members = list(self._lists.known.values())
        members += [leaving.member for leaving in self._leaving.values()]
        urls = {member.id: list(member.peer_urls) for member in members if member.id != self._replica.member_id}
        self._transport.set_peers(urls)

    def has_streams_to_close(self, now: float) -> bool:
        return any(leaving.until <= now for leaving in self._leaving.values())

    def poll(self, now: float) -> list[NodeId]:
        """Record the connects and disconnects since the last call, and return the peers that have connected."""
        connected = self._transport.connected()
        if connected == self.connected_at.keys():
            return []

        newly_connected = sorted(connected - self.connected_at.keys())
        for node_id in newly_connected:
            log.info("peer connected", peer=self._lists.name_of(node_id))
            self.connected_at[node_id] = now
            self.changed_at[node_id] = now
        for node_id in sorted(self.connected_at.keys() - connected):
            log.info("peer disconnected", peer=self._lists.name_of(node_id))
            self._traffic.disconnects[node_id] += 1
            del self.connected_at[node_id]
            self.changed_at[node_id] = now
        return newly_connected
