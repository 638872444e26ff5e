"""The autopilot loop: on the leader, it polls the members every second and carries out the autopilot's plan."""

import asyncio
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.rpc_pb2 import Member as MemberMessage
from kvstore.server.members.autopilot import Autopilot, Plan, Seen
from kvstore.server.members.failure_detector import FailureDetector
from kvstore.server.members.features import query_members
from kvstore.server.members.leader_calls import LeaderCalls
from kvstore.server.members.membership import Membership
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica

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
        self._term = 0
        self.plans: list[Plan] = []  # the plans of the last poll; empty while another member leads

    def _new_autopilot(self) -> Autopilot:
        return Autopilot(self._replica.config.voters_max, self._replica.config.replace_after)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._replica.leads:
                await self._look()
            else:
                self.plans = []

    async def _look(self) -> None:
        replica = self._replica
        members = self._peers.table()
        wanted = replica.cluster.voters_wanted()
        # Query the voters' settings only if a target number of voters is set, since only then may some be demoted.
        asked = members if wanted else [one for one in members if one.is_learner]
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
            )
            for one in members
            if one.id in status.progress
        ]
        self.plans = self._autopilot.look(replica.now(), status.last_index, seen, wanted)
        for plan in self.plans:
            if (plan.promote or plan.demote) and replica.config.autopilot:
                await self._carry_out(plan, {one.id: one.answers for one in seen if not one.is_learner})

    async def _carry_out(self, plan: Plan, voters: dict[int, bool]) -> None:
        """Execute a plan. voters: the voters for which it was made, and whether each was reachable."""
        log.info("autopilot is changing the voters", peer=self._peers.name_of(plan.member), next=plan.text)
        try:
            if plan.demote:
                await self._membership.demote(plan.member, voters)
            elif plan.replaces:
                await self._membership.replace(plan.replaces, plan.member)
            else:
                await self._membership.make(MemberChange(op=MemberChange.PROMOTE, member=MemberMessage(ID=plan.member)))
        except KvError as error:
            log.warning("could not change the voters yet", peer=self._peers.name_of(plan.member), reason=error.message)
