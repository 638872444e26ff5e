"""Chooses the feature level of a new cluster, which says which kinds of log entries all members understand.

As long as no request has been applied, the leader queries the other members, and puts the highest level that all of
them support at the start of its next entry. If they support the levels 8, 8 and 7, the cluster begins at level 7.

The decision follows from the log alone, so if that entry is lost with its leader, the next leader decides again.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.peer_pb2 import MemberView
from kvstore.server.background import Background
from kvstore.server.members.leader_calls import LeaderCalls
from kvstore.server.members.member_views import query_members, supported_level, supports_newest_level
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 0.05
WAIT_SECONDS: Final = 3.0  # how long a new cluster's first entry waits for a connected member to respond

_NO_LEVEL: Final = 0  # the level of a cluster whose log has never set one
_KEEP_LEVEL: Final = _NO_LEVEL  # as a decision: propose no level, so that the store keeps the one it has

# The results of `poll_request` other than a request.
_WAIT: Final = None
_NO_REQUEST: Final = b""


@final
class FirstLevel:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, background: Background) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._background = background
        self._term = 0  # the last term in which this member began to decide
        self._level: int | None = None  # the decision of that term, once it is made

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
        if self._level == _KEEP_LEVEL:
            return _NO_REQUEST
        return FeatureLevel(level=self._level).SerializeToString()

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

            level = min([schema.LEVEL_NEWEST, *map(supported_level, views.values())])
            # A missing response could only lower the level, and nothing is lower than _NO_LEVEL.
            is_decided = level == _NO_LEVEL or self._may_decide_without(missing, deadline)
            is_superseded = self._term != term  # a later term's decision may have begun during the query
            if is_decided and not is_superseded:
                self._set_level(level, views)
                return
            await asyncio.sleep(RETRY_SECONDS)

    def _may_decide_without(self, missing: list[int], deadline: float) -> bool:
        """Whether a quorum has responded. Until the deadline, all other connected members must respond too."""
        if any(map(self._peers.is_connected, missing)) and self._replica.now() < deadline:
            return False
        voters = {voter.id for voter in self._peers.voters()}
        return len(voters.difference(missing)) > len(voters) // 2

    def _set_level(self, level: int, views: dict[int, MemberView]) -> None:
        replica = self._replica
        is_held = replica.config.hold_feature_level or any(view.held_level for view in views.values())
        is_restored = replica.store.feature_level > _NO_LEVEL
        if is_held and is_restored:
            # --hold-feature-level keeps the backup's level, to allow a rollback. A new cluster has no level to keep.
            level = _KEEP_LEVEL

        older = [self._peers.name_of(member) for member, view in views.items() if not supports_newest_level(view)]
        if older:
            log.info("bootstrapping at the level of an older release", feature_level=level, members=older)
        self._level = level
        replica.node.wake()  # so that it polls again for the entry that waits
