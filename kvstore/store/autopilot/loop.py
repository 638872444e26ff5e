"""The autopilot loop: on the leader, it polls the members every second and carries out the autopilot's plan."""

import asyncio
from dataclasses import replace
from typing import Final, final

import structlog

from kvstore.audit_log.record import recording
from kvstore.errors import KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.autopilot.leader_priority import LeaderPriority
from kvstore.store.autopilot.plan import Autopilot, ObservedMember, Plan
from kvstore.store.membership.changes.soundness import may_be_corrupt
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.membership import Membership
from kvstore.store.membership.peers import Peers
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import read_alarms
from kvstore.store.state.cluster.members import MemberRecord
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
        self._applied_at_last_poll = 0  # this member's applied index at the previous poll
        # The term in which the autopilot made its observations. They are discarded when a new term begins.
        self._term = 0
        self.plans: list[Plan] = []  # the plans of the last poll; empty while another member leads

    def successor(self) -> NodeId:
        """Return the voter that should take over from a stopping leader, or NO_NODE if none is preferred."""
        # Read the current voters, because a preferred member may have been removed since the last poll.
        voters = self._replica.node.status().configuration.voters
        for member in self._priority.preferred:
            if member in voters and self._peers.is_connected(member):
                return member
        return NO_NODE

    def _new_autopilot(self) -> Autopilot:
        config = self._replica.config
        return Autopilot(config.voters_max, config.replace_after, config.remove_after)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(seconds_to_beat(POLL_SECONDS))
            if self._replica.leads:
                await self._poll()
            else:
                self.plans = []
                self._priority.not_leading()

    async def _poll(self) -> None:
        """Poll the members once, make new plans, and act on them."""
        replica = self._replica
        members = self._peers.table()
        voter_target = replica.cluster.voters_wanted()  # 0 if none is set
        views = await query_members(self._calls, self._peers, self._members_to_query(members, voter_target))

        status = replica.node.status()
        if status.term != self._term:
            self._term = status.term
            self._autopilot = self._new_autopilot()
        observed = []
        for member in members:
            if member.id in status.progress:
                observed.append(self._observe(member, status.progress[member.id].match_index, views.get(member.id)))
        self._applied_at_last_poll = replica.store.applied_index

        voter_plans = self._autopilot.make_plans(replica.now(), status.last_index, observed, voter_target)
        leader_plans = self._priority.make_plans(replica.now(), status.term, observed, self._autopilot.keeping_up_since)
        self.plans = leader_plans + voter_plans
        if replica.config.autopilot:
            await self._act(observed)

    def _members_to_query(self, members: list[MemberRecord], voter_target: int) -> list[int]:
        """Learners are always queried. Voters are queried only if one of them may be demoted or made the leader."""
        has_priorities = any(self._peers.views.priority_of(member.id) for member in members)
        if not voter_target and not has_priorities:
            members = [member for member in members if member.is_learner]
        started = [member.id for member in members if member.name]  # a member gets its name at its first start
        return [member for member in started if self._peers.connected_since(member) is not None]

    def _observe(self, member: MemberRecord, match_index: int, view: MemberView | None) -> ObservedMember:
        """Combine what the leader knows of a member with `view`, which is the member's own report, if there is one."""
        peers = self._peers
        unfit_reason = self._why_unfit(member.id, view)
        if view is None:
            view = MemberView(leader_priority=peers.views.priority_of(member.id), chosen_term=peers.views.chosen_term)
            view.is_suspect = member.id == self._replica.member_id and peers.may_be_corrupt  # the leader is not queried
        else:
            match_index = min(match_index, view.index)
        return ObservedMember(
            id=member.id,
            name=peers.name_of(member.id),
            is_learner=member.is_learner,
            leads=member.id == self._replica.member_id,
            is_connected=peers.is_connected(member.id),
            is_reached_by_any=self._failure_detector.is_reached(member.id),
            zone=peers.views.zone_of(member.id),
            match_index=match_index,
            may_be_corrupt=may_be_corrupt(self._replica, member.id, view),
            is_disk_nearly_full=view.is_disk_nearly_full,
            vote_after=view.vote_after_ms / 1000,
            serves_as_learner=view.learner_forwards,
            priority=view.leader_priority,
            unfit_reason=unfit_reason,
            chosen_term=view.chosen_term,
        )

    def _why_unfit(self, member: int, view: MemberView | None) -> str:
        """Return why a member should not become the leader now, or "" if it may."""
        if view is None:
            return "it does not respond"
        if view.is_stopping:
            return "it is stopping"
        if view.lacks_majority:
            return "it reaches no majority"
        if member in self._replica.node.unfit_peers:
            return "it is not fit"
        if any(alarm.memberID == member for alarm in read_alarms(self._replica.store)):
            return "it has an alarm"
        # A member that is behind in applying the log could not serve clients as the leader.
        return "it is catching up" if view.index < self._applied_at_last_poll else ""

    async def _act(self, observed: list[ObservedMember]) -> None:
        """Change the membership if a plan says so. Only otherwise may leadership be transferred."""
        changes = [plan for plan in self.plans if plan.changes_membership]
        voters = {member.id: member.is_connected for member in observed if not member.is_learner}
        for plan in changes:
            if plan.remove:
                await self._remove(plan)
            else:
                await self._change_voters(plan, voters)
        if changes or self._peers.is_stopping:
            return

        for plan in self.plans:
            if plan.lead:
                await self._hand_over(plan)

    async def _hand_over(self, plan: Plan) -> None:
        peer = self._peers.name_of(plan.member)
        log.info("autopilot is transferring leadership", peer=peer, next=plan.text)
        self._priority.handing_over(self._replica.now(), plan.member)
        if not await self._replica.node.transfer_leadership(plan.member):
            log.warning("leadership transfer failed", peer=peer)

    async def _remove(self, plan: Plan) -> None:
        peer = self._peers.name_of(plan.member)
        log.info("autopilot is removing a member", peer=peer, next=plan.text)
        try:
            with recording("AutopilotRemove", request={"ID": f"{plan.member:x}"}):
                await self._membership.roles.remove(plan.member)
        except KvError as error:
            log.info("could not remove the member yet", peer=peer, reason=error.message)

    async def _change_voters(self, plan: Plan, voters: dict[int, bool]) -> None:
        """Execute a plan. `voters` says which voters were reachable when the plan was made."""
        log.info("autopilot is changing the voters", peer=self._peers.name_of(plan.member), next=plan.text)
        action = "AutopilotDemote" if plan.demote else "AutopilotPromote"
        request = {"ID": f"{plan.member:x}"}
        if plan.replaces:
            request["replaces"] = f"{plan.replaces:x}"

        try:
            with recording(action, request=request):
                if plan.demote:
                    await self._membership.roles.demote(plan.member, voters)
                elif plan.replaces:
                    await self._membership.roles.replace(plan.replaces, plan.member)
                else:
                    await self._membership.roles.promote(plan.member)
        except KvError as error:
            log.info("could not change the voters yet", peer=self._peers.name_of(plan.member), reason=error.message)
            blocked = replace(plan, text=f"{plan.text}; waiting, as {error.message.removeprefix('kvstore: ')}")
            self.plans = [blocked if other is plan else other for other in self.plans]
