"""The autopilot loop: on the leader, it polls the members every second and carries out the autopilot's plan."""

import asyncio
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.server.audit.record import recording
from kvstore.server.members.autopilot import Autopilot, Plan, Seen
from kvstore.server.members.failure_detector import FailureDetector
from kvstore.server.members.features import query_members
from kvstore.server.members.leader_calls import LeaderCalls
from kvstore.server.members.leader_priority import LeaderPriority
from kvstore.server.members.membership import Membership
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.state.cluster.alarms import read_alarms
from raft.types import NO_NODE, NodeId

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 1.0


@final
class AutopilotLoop:
    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        membership: Membership,
        failure_detector: FailureDetector,
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._membership = membership
        self._failure_detector = failure_detector
        self._autopilot = self._new_autopilot()
        self._priority = LeaderPriority(replica.config.leader_priority)
        self._applied = 0  # this member's applied index at the previous poll
        self._term = 0
        self.plans: list[Plan] = []  # the plans of the last poll; empty while another member leads

    def successor(self) -> NodeId:
        """Return the voter that should take over from a stopping leader, or NO_NODE if none is preferred."""
        voters = self._replica.node.status().configuration.voters  # the ranking may predate a removal
        return next((one for one in self._priority.preferred if one in voters and self._peers.answers(one)), NO_NODE)

    def _new_autopilot(self) -> Autopilot:
        return Autopilot(self._replica.config.voters_max, self._replica.config.replace_after)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._replica.leads:
                await self._look()
            else:
                self.plans = []
                self._priority.not_leading()

    async def _look(self) -> None:
        replica = self._replica
        members = self._peers.table()
        wanted = replica.cluster.voters_wanted()
        has_priorities = any(self._peers.priority_of(one.id) for one in members)
        # Learners are always queried. Voters are queried only if one of them may be demoted or made the leader.
        asked = members if wanted or has_priorities else [one for one in members if one.is_learner]
        connected = [one.id for one in asked if one.name and self._peers.connected_since(one.id) is not None]
        # A member of an older release does not report `vote_after_ms`, and so is never promoted automatically.
        found = await query_members(self._calls, self._peers, connected)
        views = {one: view for one, view in found.items() if view is not None}
        status = replica.node.status()
        if status.term != self._term:
            self._term, self._autopilot = status.term, self._new_autopilot()
        seen = [
            Seen(
                id=one.id,
                name=self._peers.name_of(one.id),
                is_learner=one.is_learner,
                leads=one.id == replica.member_id,
                answers=self._peers.answers(one.id),
                is_reached=self._failure_detector.is_reached(one.id),
                zone=self._peers.zone_of(one.id),
                match_index=status.progress[one.id].match_index,
                vote_after=views[one.id].vote_after_ms / 1000 if one.id in views else 0.0,
                forwards=one.id in views and views[one.id].learner_forwards,
                priority=views[one.id].leader_priority if one.id in views else self._peers.priority_of(one.id),
                unfit=self._unfit(one.id, views.get(one.id)),
                chosen_term=views[one.id].chosen_term if one.id in views else self._peers.chosen_term,
            )
            for one in members
            if one.id in status.progress
        ]
        self._applied = replica.store.applied_index
        changes = self._autopilot.look(replica.now(), status.last_index, seen, wanted)
        self.plans = self._priority.look(replica.now(), status.term, seen, self._autopilot.keeps_up) + changes
        changes_voters = any(plan.promote or plan.demote for plan in changes)
        for plan in self.plans:
            if (plan.promote or plan.demote) and replica.config.autopilot:
                await self._carry_out(plan, {one.id: one.answers for one in seen if not one.is_learner})
            elif plan.lead and replica.config.autopilot and not changes_voters and not self._peers.is_stopping:
                await self._hand_over(plan)

    def _unfit(self, member: int, view: MemberView | None) -> str:
        """Return why a member should not become the leader now, or "" if it may."""
        if view is None:
            return "it does not respond"
        if view.is_stopping:
            return "it is stopping"
        if view.lacks_majority or member in self._replica.node.unfit_peers:
            return "it reaches no majority" if view.lacks_majority else "it is not fit"
        if any(alarm.memberID == member for alarm in read_alarms(self._replica.store)):
            return "it has an alarm"
        # A member that is behind in applying the log could not serve clients as the leader.
        return "it is catching up" if view.index < self._applied else ""

    async def _hand_over(self, plan: Plan) -> None:
        peer = self._peers.name_of(plan.member)
        log.info("autopilot is transferring leadership", peer=peer, next=plan.text)
        self._priority.handing_over(self._replica.now(), plan.member)
        if not await self._replica.node.transfer_leadership(plan.member):
            log.warning("leadership transfer failed", peer=peer)

    async def _carry_out(self, plan: Plan, voters: dict[int, bool]) -> None:
        """Execute a plan. `voters` says which voters were reachable when the plan was made."""
        log.info("autopilot is changing the voters", peer=self._peers.name_of(plan.member), next=plan.text)
        request = {"ID": f"{plan.member:x}", **({"replaces": f"{plan.replaces:x}"} if plan.replaces else {})}
        try:
            with recording("AutopilotDemote" if plan.demote else "AutopilotPromote", request=request):
                if plan.demote:
                    await self._membership.demote(plan.member, voters)
                elif plan.replaces:
                    await self._membership.replace(plan.replaces, plan.member)
                else:
                    await self._membership.promote(plan.member)
        except KvError as error:
            log.info("could not change the voters yet", peer=self._peers.name_of(plan.member), reason=error.message)
