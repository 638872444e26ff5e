"""Keeps a clean stop from costing the quorum, if learners can prevent that.

A stopping member calls the leader, and keeps voting until it has the response. The leader counts the voters that
*stay*: they respond, and are not stopping. Only if these are no quorum do learners take over votes, and no more of them
than the quorum needs. For example, with the voters A (down), B (stopping) and C, the learner D takes the vote of A.

A stop may be just a restart. So only a sound learner gets a vote (soundness.py), voters that are down lose their votes
before stopping ones, and a member that has lost its vote here can get it back (`Peers.vote_after`).

Each step is an ordinary change of Raft's configuration. So it may be interrupted at any point, as when the whole
cluster is stopped: the next leader completes or discards it.

Neither --vote-after nor --replace-after is waited for. A member with --vote-after=0 does not get its vote back.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.audit_log.record import recording
from kvstore.errors import NOT_LEADER, KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.membership.changes.reconfigurer import Reconfigurer
from kvstore.store.membership.changes.soundness import Soundness, unsound_error
from kvstore.store.membership.leader_calls import PREPARE_STOP, LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)

WAIT_SECONDS: Final = 10.0  # the longest delay of a stop; the deployments kill a member after 30 s
CALL_SECONDS: Final = 5.0  # leaves time to call the successor of a leader that hangs
RETRY_SECONDS: Final = 0.1
REDIAL_SECONDS: Final = 1.25  # the longest backoff of a channel between members, with its jitter


@final
class CleanStops:
    def __init__(
        self, replica: Replica, calls: LeaderCalls, peers: Peers, soundness: Soundness, reconfigurer: Reconfigurer
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._soundness = soundness
        self._reconfigurer = reconfigurer
        self._obstacle = ""  # why the last call to the leader failed
        calls.methods[PREPARE_STOP] = self._serve_rpc

    # On the stopping member

    async def prepare(self) -> None:
        """Wait until the leader has done what it can for the quorum. Set `Peers.is_stopping` first.

        A learner waits too, since the leader may be promoting it.
        """
        if self._peers.own is None or not self._peers.learners():
            return
        deadline = self._replica.now() + WAIT_SECONDS
        self._peers.tick(self._replica.now())
        calling = asyncio.create_task(self._call_leader())
        try:
            # Without a majority nothing can be changed, so the last members of a cluster stop at once.
            while not calling.done() and self._peers.reaches_majority():
                if self._replica.now() >= deadline:
                    log.warning(
                        "stopping although the leader has not confirmed that a quorum remains", reason=self._obstacle
                    )
                    return
                await asyncio.wait([calling], timeout=RETRY_SECONDS)
        finally:
            calling.cancel()

    async def _call_leader(self) -> None:
        while True:
            try:
                await self._calls.call(PREPARE_STOP, b"", CALL_SECONDS)
            except KvError as error:
                self._obstacle = error.message
                await asyncio.sleep(RETRY_SECONDS)
            else:
                return

    # On the leader

    async def _serve_rpc(self, _request: bytes) -> bytes:
        config = self._replica.config
        may_need_vote = config.autopilot and config.replace_after > 0
        while may_need_vote:
            async with self._reconfigurer.exclusive():
                may_need_vote = await self._move_one_vote()
        return b""

    async def _move_one_vote(self) -> bool:
        """Move a vote if that helps to keep the quorum, and return whether to look again. Raises KvError."""
        connections = self._connections_of_voters()
        views = await self._query_connected()
        if not self._replica.leads:
            raise NOT_LEADER.fresh()
        staying = {member for member, view in views.items() if not view.is_stopping}
        voters = {voter.id for voter in self._peers.voters()}
        learners = [member for member in sorted(staying - voters) if views[member].vote_after_ms]
        missing = len(voters) // 2 + 1 - len(voters & staying)
        if missing <= 0 or missing > len(learners):
            return False

        problems = await self._soundness.problems(learners)
        sound = [member for member in learners if member not in problems]
        if missing > len(sound):
            raise unsound_error(problems)  # the stopping member calls again, since a learner may be about to catch up
        if connections != self._connections_of_voters():
            return True  # a voter has come or gone during these waits

        zones = [views[voter].zone for voter in voters & staying]
        learner = min(sound, key=lambda member: zones.count(views[member].zone))
        # The leader comes last, since it must step down when it loses its vote.
        voter = min(sorted(voters - staying), key=lambda member: (member in views, member == self._replica.member_id))
        with recording("AutopilotPromote", request={"ID": f"{learner:x}", "replaces": f"{voter:x}"}):
            await self._reconfigurer.commit_replacement(voter, learner, is_for_stop=True)
        name_of = self._peers.name_of
        log.info("moved a vote, so that a stop keeps the quorum", learner=name_of(learner), voter=name_of(voter))
        return True

    def _connections_of_voters(self) -> dict[int, float | None]:
        """Return since when each voter has been connected, or None if it is not."""
        self._peers.tick(self._replica.now())  # a member may have connected since the last tick
        return {voter.id: self._peers.connected_since(voter.id) for voter in self._peers.voters()}

    async def _query_connected(self) -> dict[int, MemberView]:
        """Return the views of the members that respond, including this one."""
        peers = self._peers
        connected = [member.id for member in peers.table() if peers.connected_since(member.id) is not None]
        views = await query_members(self._calls, peers, connected)
        if None in views.values():  # a member that has just restarted must not lose its vote to a channel's backoff
            await asyncio.sleep(REDIAL_SECONDS)
            views = await query_members(self._calls, peers, connected)
        views[self._replica.member_id] = peers.view()
        return {member: view for member, view in views.items() if view is not None}
