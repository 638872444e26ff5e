"""On the leader, carries out the autopilot's decisions: promotes, demotes and removes members.

A decision may be seconds old when its turn comes, so each method first checks that its reason still holds, and
that the members on which the cluster will depend are sound (soundness.py).
"""

from typing import final

import structlog

from kvstore.errors import Code, KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberChange
from kvstore.store.membership.changes.checks import ChangeChecks
from kvstore.store.membership.changes.reconfigurer import Reconfigurer
from kvstore.store.membership.changes.soundness import Soundness
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)


@final
class RoleChanges:
    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        failure_detector: FailureDetector,
        soundness: Soundness,
        checks: ChangeChecks,
        reconfigurer: Reconfigurer,
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._failure_detector = failure_detector
        self._soundness = soundness
        self._checks = checks
        self._reconfigurer = reconfigurer

    async def promote(self, learner_id: int) -> None:
        """Promote a sound learner, if all voters respond now and are not stopping. Raises KvError.

        The larger quorum is required as soon as the change is in the log. So if a voter and the learner were both dead,
        the cluster might not even be able to undo the change.
        """
        async with self._reconfigurer.exclusive():
            await self._soundness.require([learner_id])
            other_voters = [voter.id for voter in self._peers.voters() if voter.id != self._replica.member_id]
            await self._check_responding(other_voters)
            self._checks.check_promote(learner_id)
            promotion = MemberChange(op=MemberChange.PROMOTE, member=rpc_pb2.Member(ID=learner_id))
            await self._reconfigurer.commit(promotion, voters=(learner_id,))
            log.info("changed the membership", change="PROMOTE", member=f"{learner_id:x}")

    async def _check_responding(self, member_ids: list[int]) -> None:
        """Query the members, because a connection can seem open after its peer has died."""
        views = await query_members(self._calls, self._peers, member_ids)
        for member in member_ids:
            view = views.get(member)
            if view is None:
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {self._peers.name_of(member)} does not respond")
            if view.is_stopping:
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {self._peers.name_of(member)} is stopping")

    async def replace(self, voter_id: int, learner_id: int) -> None:
        """Promote a learner and demote an unreachable voter in one change. Raises KvError."""
        async with self._reconfigurer.exclusive():
            await self._soundness.require([learner_id])
            self._checks.check_promote(learner_id)
            is_voter = voter_id in [voter.id for voter in self._peers.voters()]
            if not is_voter or self._failure_detector.is_reached(voter_id):
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {voter_id:x} is not an unreachable voter")
            await self._reconfigurer.commit_replacement(voter_id, learner_id)
            log.info("replaced an unreachable voter with a learner", learner=f"{learner_id:x}", voter=f"{voter_id:x}")

    async def remove(self, member_id: int) -> None:
        """Remove an unreachable member. Raises KvError."""
        async with self._reconfigurer.exclusive():
            self._checks.check_remove(member_id)
            if self._failure_detector.is_reached(member_id):
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {member_id:x} is reachable again")
            await self._reconfigurer.commit_removal(member_id)

    async def demote(self, voter_id: int, reachability: dict[int, bool]) -> None:
        """Demote a voter to a learner. Raises KvError.

        `reachability` says which voters were connected at the decision. If that has changed, the call fails.
        """
        async with self._reconfigurer.exclusive():
            if reachability[voter_id]:  # the quorum does not depend on a voter that is unreachable
                await self._soundness.require(reachability.keys() - {voter_id})
            if reachability != {member.id: self._peers.is_connected(member.id) for member in self._peers.voters()}:
                raise KvError(Code.FAILED_PRECONDITION, "kvstore: the voters have changed in the meantime")
            # The log encodes a demotion as "promote the leader, which is a voter already, in place of `voter_id`".
            own = rpc_pb2.Member(ID=self._replica.member_id)
            demotion = MemberChange(op=MemberChange.PROMOTE, member=own, replaces=voter_id)
            await self._reconfigurer.commit(demotion, learners=(voter_id,))
            log.info("demoted a voter to learner", member=f"{voter_id:x}")
