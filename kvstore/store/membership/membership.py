"""Membership changes. Any member accepts an operator's request; the leader checks and makes them one at a time.

For example, `kvctl member remove` takes these steps:

1. `change`, on the member that was called, sends the request to the leader with the ChangeMembers RPC.
2. `execute_on_leader` checks it (changes/checks.py), and commits a new Raft configuration (changes/reconfigurer.py).
3. All members apply that (state/cluster/members.py). `change` returns when its own member has done so.

A removed member exits. It learns of its removal from the log or, if no leader replicates to it any more, from the first
peer that rejects it (rejections.py).
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.errors import NO_LEADER, NOT_LEADER, Code, KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.peer_pb2 import ChangeMembersResponse
from kvstore.store.membership.changes.checks import ChangeChecks
from kvstore.store.membership.changes.clean_stops import CleanStops
from kvstore.store.membership.changes.learner_joins import LearnerJoins, new_member_id
from kvstore.store.membership.changes.reconfigurer import Reconfigurer
from kvstore.store.membership.changes.roles import RoleChanges
from kvstore.store.membership.changes.soundness import Soundness
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import CHANGE_MEMBERS, LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from raft.errors import Stopped

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 0.05
VOTERS_MAX: Final = 100  # the highest target number of voters, as for --voters-max
LOCAL_APPLY_SECONDS: Final = 1.0  # how long a response is delayed for the change to be applied locally


@final
class Membership:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, failure_detector: FailureDetector) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._checks = ChangeChecks(replica, peers)
        self._reconfigurer = Reconfigurer(replica)
        # The changes for --join and for the autopilot wait in the same line as those of operators.
        self.joins = LearnerJoins(replica, peers, failure_detector, self._reconfigurer)
        soundness = Soundness(replica, calls, peers)
        self.roles = RoleChanges(replica, calls, peers, failure_detector, soundness, self._checks, self._reconfigurer)
        self.stops = CleanStops(replica, calls, peers, soundness, self._reconfigurer)
        calls.methods[CHANGE_MEMBERS] = self._serve_rpc

    async def stop(self) -> None:
        await self._reconfigurer.stop()

    # On any member

    def check_quorum(self, is_learner: bool) -> None:
        """Call this before requesting an addition. Raises KvError.

        The leader normally makes this check. Without a quorum there is no leader, and the request would only time out.
        """
        if not self._checks.is_quorum_connected():
            self._checks.check_quorum_after_add(is_learner)

    async def change(self, change: MemberChange) -> ChangeMembersResponse:
        """Have the leader make the change, and wait briefly until it is applied here. Raises KvError."""
        response = ChangeMembersResponse.FromString(await self._send_to_leader(change.SerializeToString()))
        try:
            async with asyncio.timeout(LOCAL_APPLY_SECONDS):
                await self._replica.node.wait_applied(response.index)
        except TimeoutError, Stopped:
            log.debug("membership change is not applied locally yet", index=response.index)
        return response

    async def _send_to_leader(self, request: bytes) -> bytes:
        replica = self._replica
        deadline = replica.now() + replica.config.request_timeout
        while True:
            try:
                return await self._calls.call(CHANGE_MEMBERS, request, deadline - replica.now())
            except KvError as error:
                is_electing = error in (NO_LEADER, NOT_LEADER)  # nothing was changed then, so a retry is safe
                if not is_electing or replica.now() + RETRY_SECONDS >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def want_voters(self, count: int) -> None:
        """Set the autopilot's target number of voters; 0 removes the target. Raises KvError."""
        if count > VOTERS_MAX:
            raise KvError(Code.INVALID_ARGUMENT, f"kvstore: there can be at most {VOTERS_MAX} voters, not {count}")
        publish = self._peers.publication()
        publish.voters_wanted = count
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())

    # On the leader

    async def _serve_rpc(self, request: bytes) -> bytes:
        response = await self.execute_on_leader(MemberChange.FromString(request))
        return response.SerializeToString()

    async def execute_on_leader(self, change: MemberChange) -> ChangeMembersResponse:
        """Check and commit the change, after all waiting ones. Raises KvError."""
        op = change.op
        member = change.member
        async with self._reconfigurer.exclusive():
            if op == MemberChange.UPDATE:
                await self._update_urls(member)
            elif op == MemberChange.ADD:
                self._checks.check_quorum_after_add(member.isLearner)
                member.ID = new_member_id(self._replica, list(member.peerURLs))  # the request has no id yet
                self._checks.check_new_member(member)
                await self._add(change)
            elif op == MemberChange.REMOVE:
                self._checks.check_remove(member.ID)
                await self._reconfigurer.commit_removal(member.ID)
            elif op == MemberChange.PROMOTE:
                self._checks.check_promote(member.ID)
                await self._reconfigurer.commit(change, voters=(member.ID,))
            else:
                raise KvError(Code.UNIMPLEMENTED, f"unknown membership change of type {op}: upgrade this member")
            log.info("changed the membership", change=MemberChange.Op.Name(op), member=f"{member.ID:x}")
            return self._response_to(change)

    async def _update_urls(self, member: rpc_pb2.Member) -> None:
        """Propose the new URLs as an ordinary request, since Raft's configuration has no URLs."""
        update = rpc_pb2.MemberUpdateRequest(ID=member.ID, peerURLs=member.peerURLs)
        task = self._reconfigurer.detach(self._replica.propose_one(Op.MEMBER_UPDATE, update.SerializeToString()))
        await asyncio.wait([task])  # `shield` would log a late failure a second time
        task.result()

    async def _add(self, change: MemberChange) -> None:
        member = change.member
        if member.isLearner:
            await self._reconfigurer.commit(change, learners=(member.ID,))
        elif len(self._peers.voters()) > 1:
            await self._reconfigurer.commit(change, voters=(member.ID,))
        else:
            await self._add_second_voter(change)

    async def _add_second_voter(self, change: MemberChange) -> None:
        """Add a second voter to a cluster with one voter. Returns when the change is on this member's disk.

        From then on a quorum needs both voters, so nothing is committed until the new member has started, as in etcd.
        The operator starts the new member only after this call has returned, so the call cannot wait for the commit.
        Returning early is safe, because an entry on the disk of the only voter cannot be lost.
        """
        added = change.member.ID
        task = self._reconfigurer.detach(self._reconfigurer.commit(change, voters=(added,)))
        while not task.done() and not self._peers.is_pending(added):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_SECONDS)
        if task.done():
            await task  # raises the change's error, if it has failed

    def _response_to(self, change: MemberChange) -> ChangeMembersResponse:
        members = {member.id: member.message() for member in self._replica.cluster.members()}
        if change.op == MemberChange.ADD:  # `_add_second_voter` returns before the addition is applied
            members.setdefault(change.member.ID, change.member)
        return ChangeMembersResponse(
            index=self._replica.store.applied_index,
            member=change.member,
            members=[members[id_] for id_ in sorted(members)],
        )
