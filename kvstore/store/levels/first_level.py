"""Chooses the feature level of a new cluster, which says which kinds of log entries all members understand.

As long as no request has been applied, the leader queries the other members, and puts the highest level that all of
them support at the start of its next entry. If they support the levels 12, 12 and 11, the cluster begins at level 11.

The decision follows from the log alone, so if that entry is lost with its leader, the next leader decides again.
"""

import asyncio
from typing import Final, final

from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.background import Background
from kvstore.store.levels.level_request import is_blank, level_request
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members, supported_level
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica

RETRY_SECONDS: Final = 0.05
WAIT_SECONDS: Final = 3.0  # how long a new cluster's first entry waits for a connected member to respond

# The results of `poll_request` other than a request.
_WAIT: Final = None
_NO_REQUEST: Final = b""


@final
class FirstLevel:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._background = Background()
        self._term = 0  # the last term in which this member began to decide
        self._level: int | None = None  # the decision of that term, once it is made
        self.has_begun_empty_cluster = False  # whether this member has decided the level of a cluster without data

    def poll_request(self) -> bytes | None:
        """Return the encoded FeatureLevel request to prepend to the leader's next entry, or _NO_REQUEST.

        Returns _WAIT until the decision is made. The first call in a term starts that in the background.
        """
        store = self._replica.store
        term = self._replica.node.term
        has_applied_requests = bool(store.seen)
        if has_applied_requests:
            return _NO_REQUEST  # the cluster is not new
        if store.applied_term != term:
            return _WAIT  # the log may hold requests of an earlier leader that are not applied yet
        if self._term != term:
            self._start_deciding(term)

        if self._level is None:
            return _WAIT
        return level_request(self._replica, self._level) if self._level else _NO_REQUEST

    def _start_deciding(self, term: int) -> None:
        self._term = term
        self._level = None
        self._background.start(self._decide(term))

    async def _decide(self, term: int) -> None:
        """Decide the feature level of a new cluster.

        Members that do not respond may run an older release, and would exit at a level that they lack. So the
        highest level that the others support is chosen only if a quorum confirms it.
        """
        replica = self._replica
        deadline = replica.now() + WAIT_SECONDS
        while replica.leads and replica.node.term == term:
            others = [member.id for member in self._peers.table() if member.id != replica.member_id]
            responses = await query_members(self._calls, self._peers, others)
            views = {member: view for member, view in responses.items() if view is not None}
            missing = [member for member in others if member not in views]

            is_superseded = self._term != term  # a later term's decision may have begun during the query
            if self._may_decide_without(missing, deadline) and not is_superseded:
                self._level = self._highest_level([self._peers.view(), *views.values()])
                self.has_begun_empty_cluster = is_blank(replica.store)
                replica.node.wake()  # so that it polls again for the entry that waits
                return
            await asyncio.sleep(RETRY_SECONDS)

    def _may_decide_without(self, missing: list[int], deadline: float) -> bool:
        """Whether a quorum has responded. Until the deadline, all other connected members must respond too."""
        if any(map(self._peers.is_connected, missing)) and self._replica.now() < deadline:
            return False
        voters = {voter.id for voter in self._peers.voters()}
        return len(voters.difference(missing)) > len(voters) // 2

    def _highest_level(self, views: list[MemberView]) -> int:
        """A hold lets a restored cluster be rolled back. A new cluster has no level to keep, and ignores it."""
        is_restored = not is_blank(self._replica.store)
        return min(view.feature_level if is_restored else supported_level(view) for view in views)

    async def stop(self) -> None:
        await self._background.stop()
