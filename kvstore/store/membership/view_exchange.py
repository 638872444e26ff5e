"""Exchanges views with peers (the Members RPC). A *view* has a member's list of members, and some of its settings.

Two members exchange their views whenever a stream between them opens, and the one that is behind adopts the other's
list. So a member that was down while its present leader was added still learns that leader's address.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.peer_pb2 import MembersRequest, MemberView
from kvstore.store.membership.connections import Connections
from kvstore.store.membership.leader_calls import MEMBERS, LeaderCalls, parse_request, query
from kvstore.store.membership.member_lists import MemberLists
from kvstore.store.replica import Replica
from raft.types import NodeId

log = structlog.get_logger(__name__)

RESPONSE_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 1.0  # between two rounds of exchanges


@final
class ViewExchange:
    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        lists: MemberLists,
        connections: Connections,
        own_view: Callable[[], MemberView],
        on_list_adopted: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._lists = lists
        self._connections = connections
        self._own_view = own_view
        self._on_list_adopted = on_list_adopted
        self._scheduled: set[NodeId] = set()  # the peers of the next round
        self._round_due = asyncio.Event()

        # What the peers have reported
        self._zones: dict[NodeId, str] = {}
        self._priorities: dict[NodeId, int] = {}
        # The last term whose leader an operator has chosen by hand. Leader priorities do not overrule that choice.
        self.chosen_term = 0

        calls.methods[MEMBERS] = self._serve_rpc

    def zone_of(self, node_id: NodeId) -> str:
        """Return a member's zone, or "" if it has none or was never connected."""
        return self._replica.config.zone if node_id == self._replica.member_id else self._zones.get(node_id, "")

    def priority_of(self, node_id: NodeId) -> int:
        """Return another member's leader priority, or 0 if it was never connected."""
        return self._priorities.get(node_id, 0)

    def schedule(self, node_ids: Iterable[NodeId]) -> None:
        self._scheduled.update(node_ids)
        self._round_due.set()

    def schedule_all(self) -> None:
        self.schedule(self._lists.known)

    async def run(self, after_round: Callable[[], None]) -> None:
        """Exchange views with the scheduled peers, until the server stops."""
        is_joining = self._replica.member_id not in self._lists.applied
        if is_joining:
            self.schedule_all()
        while True:
            await self._round_due.wait()
            self._round_due.clear()
            peers = sorted(self._scheduled - {self._replica.member_id})
            self._scheduled = set()
            await asyncio.gather(*[self.exchange(node_id) for node_id in peers])
            after_round()
            await asyncio.sleep(PAUSE_SECONDS)

    async def exchange(self, node_id: NodeId) -> None:
        """Send this member's view to a peer, and learn that of the peer."""
        request = MembersRequest(view=self._own_view()).SerializeToString()
        view = await query(self._calls.ask, node_id, MEMBERS, request, RESPONSE_SECONDS, MemberView)
        if isinstance(view, KvError):
            log.debug("could not query the member list", peer=self._lists.name_of(node_id), reason=str(view))
            # Retry, because this member or the peer may still need the other's list to find the leader.
            if node_id in self._connections.connected_at:
                self.schedule([node_id])
            return
        self._zones[node_id] = view.zone
        self._priorities[node_id] = view.leader_priority
        self._adopt_if_newer(view)

    async def _serve_rpc(self, raw: bytes) -> bytes:
        """Serve the RPC Members, which may also come from a member that is about to join."""
        request = parse_request(MembersRequest, raw)
        if request.HasField("view"):
            self._adopt_if_newer(request.view)
            # Update the peer's priority here too, because it may have restarted without a noticeable disconnect.
            if request.view.member in self._lists.known:
                self._priorities[request.view.member] = request.view.leader_priority
                if request.view.chosen_term == self._replica.node.term:
                    self.chosen_term = request.view.chosen_term
        return self._own_view().SerializeToString()

    def _adopt_if_newer(self, view: MemberView) -> None:
        if self._lists.adopt_if_newer(view):
            self._on_list_adopted()
