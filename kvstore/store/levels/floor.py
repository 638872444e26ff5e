"""Raises an older cluster to `levels.FLOOR`. Until its store has that level, a member serves nothing.

Such a member still votes, and applies the log by the old rules. It raises the level once it has published its name, so
that it has applied all that was committed before its start. The raise is an entry of the log, like any other.

It waits while a reachable member of an older release lacks the level or holds it back. An unreachable member does not
count, or two directories of three would never open. It raises no further than the floor, so that an upgrade from the
previous release can be undone.

A restored or forced cluster that awaits its jump (state/cluster/epochs.py) serves nothing either. Its floor is the
level that has the jump, and the request for that level makes it.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.audit_log.record import recording
from kvstore.common import levels
from kvstore.errors import DIVERTED, Code, KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.levels.level_request import level_request
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import objection, query_members, supported_level
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 0.5
GOSSIP_SECONDS: Final = 3.0  # how long a starting member may take to learn which members the others reach
REMINDER_SECONDS: Final = 60.0
# Operators must be able to log in. None of these requests makes a revision.
_BEFORE_JUMP: Final = (Op.MEMBER_PUBLISH, Op.FEATURE_LEVEL, Op.AUTHENTICATE)
# Leases must expire even if no voter of an older release can lead.
_OF_EVERY_LEVEL: Final = (*_BEFORE_JUMP, Op.LEASE_REVOKE, Op.LEASE_CHECKPOINT)


@final
class Floor:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, failure_detector: FailureDetector) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._failure_detector = failure_detector
        self._obstacle = ""
        self._remind_at = 0.0

    @property
    def is_reached(self) -> bool:
        store = self._replica.store
        return store.feature_level >= levels.FLOOR and not store.epoch.awaits_jump

    @property
    def _level(self) -> int:
        return levels.EPOCHS if self._replica.store.epoch.awaits_jump else levels.FLOOR

    @property
    def problem(self) -> str:
        """Which members this member waits for, to follow "NAME is", or "" if it waits for none."""
        if self.is_reached or not self._obstacle:
            return ""
        return f"waiting for feature level {self._level}: {self._obstacle}"

    def refusal(self) -> KvError:
        """Return the error for a request below the floor. It sends the client to another member."""
        problem = self.problem or "starting, and has not caught up with a quorum yet"
        return KvError(Code.UNAVAILABLE, f"{DIVERTED}{self._replica.config.name} is {problem}")

    def holds_back(self) -> bool:
        return not self.is_reached

    def admit(self, proposals: list[Proposal]) -> list[Proposal]:
        """Return the proposals that may enter the log below the floor, and fail the others."""
        allowed = _BEFORE_JUMP if self._replica.store.epoch.awaits_jump else _OF_EVERY_LEVEL
        admitted = []
        for proposal in proposals:
            if proposal.op in allowed:
                admitted.append(proposal)
            else:
                proposal.done(self.refusal())
        return admitted

    async def reach(self) -> None:
        """Return once the store has the level, whichever member has raised it."""
        knows_reachable_at = self._replica.now() + GOSSIP_SECONDS
        while not self.is_reached:
            has_level = self._replica.store.feature_level >= self._level  # then only the jump is missing
            views = {} if has_level else await self._query_reachable(knows_reachable_at)
            objections = [
                f"member {self._peers.name_of(member)} {reason}"
                for member, view in views.items()
                if (reason := objection(view, self._level))
            ]
            self._note_obstacle(", and ".join(objections))
            if objections:
                await self._hand_over(views)
            else:
                await self._propose_floor()
            if not self.is_reached:
                await asyncio.sleep(RETRY_SECONDS)

    async def _query_reachable(self, knows_reachable_at: float) -> dict[int, MemberView | None]:
        """Return the view of each member that may be running, or None for one that has not responded."""
        others = [member.id for member in self._peers.table() if member.id != self._replica.member_id]
        views = await query_members(self._calls, self._peers, others)
        views[self._replica.member_id] = self._peers.view()
        if self._replica.now() < knows_reachable_at:
            return views
        is_reached = self._failure_detector.is_reached
        return {member: view for member, view in views.items() if view is not None or is_reached(member)}

    def _note_obstacle(self, obstacle: str) -> None:
        is_news = obstacle != self._obstacle or self._replica.now() >= self._remind_at
        self._obstacle = obstacle
        if self.problem and is_news:
            self._remind_at = self._replica.now() + REMINDER_SECONDS
            log.warning(f"this member serves no clients, since it is {self.problem}")

    async def _hand_over(self, views: dict[int, MemberView | None]) -> None:
        """Give the leadership to a voter that serves at this level, since this member fires no timer."""
        if not self._replica.leads or self.is_reached:
            return
        for voter in self._peers.voters():
            view = views.get(voter.id)
            # Only the releases whose newest level is at most the floor serve below it.
            if view is None or view.is_stopping or supported_level(view) > levels.FLOOR:
                continue
            log.info("transferring leadership to a member of an older release", peer=self._peers.name_of(voter.id))
            if await self._replica.node.transfer_leadership(voter.id):
                return

    async def _propose_floor(self) -> None:
        if self.is_reached:  # another member has raised the level during the query
            return
        level = self._level
        try:
            with recording("RaiseFeatureLevel", request={"level": level}):
                await self._replica.propose_one(Op.FEATURE_LEVEL, level_request(self._replica, level))
        except KvError as error:
            log.info("could not raise the feature level yet", reason=error.message)
        else:
            log.info("raised the feature level", feature_level=level)
