"""Membership changes. Any member accepts a request; the leader validates and applies them one at a time.

    any member   change() -> LeaderCalls "ChangeMembers" -> the leader: read barrier, checks, then
                 add, remove, promote   Node.change_configuration, with the MemberChange as context
                 update                 an ordinary request: Raft's configuration has no URLs
                 -> all members apply it (state/cluster/members.py); the first member responds when it has done so too

The checks are etcd's (server.go: mayAddMember, mayRemoveMember, mayPromoteMember), in the same order and with the same
errors. They prevent changes that could leave the cluster without a quorum: while added members have never started, or
while too many members are unreachable. They see the current state, because only one change is made at a time, and it
first waits until all earlier ones are applied.

A removed member exits. It learns of its removal from the log or, if no leader replicates to it any more, from the first
peer that rejects it (peers.py).
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final, NoReturn, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.errors import (
    LEADER_CHANGED,
    LEARNER_NOT_READY,
    MEMBER_ID_EXISTS,
    MEMBER_NOT_FOUND,
    NO_LEADER,
    NOT_A_LEARNER,
    NOT_ENOUGH_STARTED,
    NOT_LEADER,
    PEER_URL_EXISTS,
    STOPPED,
    TIMEOUT,
    TOO_MANY_LEARNERS,
    TOO_MANY_REQUESTS,
    UNHEALTHY,
    Code,
    KvError,
)
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.peer_pb2 import ChangeMembersResponse
from kvstore.server.audit.record import recording
from kvstore.server.members.failure_detector import FailureDetector
from kvstore.server.members.features import query_members
from kvstore.server.members.leader_calls import CHANGE_MEMBERS, LeaderCalls
from kvstore.server.members.peers import Peers, endpoints_of
from kvstore.server.replica import Replica
from kvstore.state.cluster.members import Member, invited_id, member_id, token_hash
from kvstore.state.command import Op
from raft.errors import ChangeRefused, NotLeader, Stopped
from raft.types import ConfigurationChange

log = structlog.get_logger(__name__)

# A member counts as healthy once it has been connected for this long. etcd uses 5 s. Its tests change the membership 5
# s after startup, when our connections are not yet that old, so our limit must be lower.
HEALTH_SECONDS_MAX: Final = 4.0
HEALTH_ELECTIONS: Final = 5  # the wait is also limited to this many election timeouts
READY_PERCENT: Final = 90  # the share of the leader's log that a learner must have before it is promoted
RETRY_SECONDS: Final = 0.05
WAITING_MAX: Final = 16  # maximum number of membership changes queued at the leader
# Maximum number of learners when a member joins with --join. Adding a learner by hand is subject to etcd's limit, for
# compatibility. Raft itself needs no limit, and sends a snapshot to only one learner at a time.
JOINED_LEARNERS_MAX: Final = 16
VOTERS_MAX: Final = 100  # the highest target number of voters, as for --voters-max
SEEN_SECONDS: Final = 1.0  # how long a response is delayed for the change to be applied locally


Ids = tuple[int, ...]


@final
class Membership:
    """Adds, removes, promotes and demotes members, for operators, for --join and for the autopilot."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, failure_detector: FailureDetector) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._failure_detector = failure_detector
        self._one_at_a_time = asyncio.Lock()
        self._waiting = 0
        self._term = 0  # the term in which the membership change in progress was validated
        self._detached: asyncio.Task[Any] | None = None  # a membership change that continues if its caller gives up
        config = replica.config
        self._health_seconds = min(HEALTH_SECONDS_MAX, HEALTH_ELECTIONS * config.election_timeout / 1000)
        calls.methods[CHANGE_MEMBERS] = self.answer

    # On any member

    def check_quorum(self, learner: bool) -> None:
        """Refuse to add a member if there is no quorum, with a clear error instead of a timeout. Raises KvError."""
        if self._connected_voters(seconds=0) < _quorum(len(self._voters_with_pending())):
            self._check_quorum_of_new(learner)

    async def change(self, change: MemberChange) -> ChangeMembersResponse:
        """Have the leader make the change, and wait up to SEEN_SECONDS until it is applied here. Raises KvError."""
        replica = self._replica
        deadline = replica.now() + replica.config.request_timeout
        request = change.SerializeToString()
        while True:
            try:
                answer = await self._calls.call(CHANGE_MEMBERS, request, deadline - replica.now())
                break
            except KvError as error:
                # These errors mean that an election is under way and nothing was changed, so retry until the deadline.
                if error not in (NO_LEADER, NOT_LEADER) or replica.now() + RETRY_SECONDS >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

        response = ChangeMembersResponse.FromString(answer)
        try:
            async with asyncio.timeout(SEEN_SECONDS):
                await replica.node.wait_applied(response.index)
        except (TimeoutError, Stopped):
            log.debug("membership change is not applied locally yet", index=response.index)
        return response

    # On the leader

    async def answer(self, request: bytes) -> bytes:
        """Serve the RPC ChangeMembers."""
        return await self.make(MemberChange.FromString(request))

    async def make(self, change: MemberChange) -> bytes:
        """Make the change after all waiting ones, and return an encoded ChangeMembersResponse. Raises KvError."""
        async with self._exclusive_change():
            return await self._change(change)

    @asynccontextmanager
    async def _exclusive_change(self) -> AsyncIterator[None]:
        """Serialize membership changes. Raises KvError if too many wait."""
        if self._waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        self._waiting += 1
        try:
            async with self._one_at_a_time:
                await self._catch_up()
                yield
        finally:
            self._waiting -= 1

    async def _catch_up(self) -> None:
        """Wait until every membership change in the log has been applied to the member table. Raises KvError.

        Holding the lock is not enough: a change may still be in progress if its caller gave up or a previous leader
        began it.
        """
        replica = self._replica
        deadline = replica.now() + replica.config.request_timeout
        self._term = replica.node.status().term
        await replica.linearizable()

        while self._is_change_in_progress():
            if replica.now() >= deadline:
                raise TIMEOUT.fresh()
            await asyncio.sleep(RETRY_SECONDS)
        try:
            await replica.node.wait_applied(replica.node.status().commit)
        except Stopped:
            raise STOPPED.fresh() from None

    def _is_change_in_progress(self) -> bool:
        if self._replica.node.status().pending_change:
            return True
        return self._detached is not None and not self._detached.done()

    async def admit(self, peer_urls: list[str], token: str = "") -> int:
        """Add a reachable process that has requested to join, as a learner, and return its id. Raises KvError.

        A learner does not count for the quorum, so it may join while voters are down, which is when it is needed.
        token: the token of an invitation; if one is given, it must be valid.
        """
        async with self._exclusive_change():
            existing = self._member_at(peer_urls)
            if existing is not None:
                self._check_unstarted(existing, peer_urls)
                # A token counts as used once a member has the id derived from it. So the member must join under that
                # id, or the token could be used again.
                if token and existing.id != invited_id(token):
                    raise KvError(
                        Code.FAILED_PRECONDITION,
                        f"kvstore: this member was already added without this --join-token; run "
                        f"`kvctl member remove {existing.id:x}`, then start it again",
                    )
                return existing.id

            if token:
                self._check_invitation(token)
            new_id = invited_id(token) if token else self._new_id(peer_urls)
            added = Member(id=new_id, peer_urls=tuple(peer_urls), is_learner=True)
            if len(self._learners()) >= JOINED_LEARNERS_MAX:
                unreachable = self._longest_unreachable_learner()
                with recording("AutopilotRemove", request={"ID": f"{unreachable:x}"}):
                    await self._remove(unreachable)
            await self._configure(MemberChange(op=MemberChange.ADD, member=added.message()), learners=(new_id,))
            return added.id

    def _longest_unreachable_learner(self) -> int:
        """Return the learner to remove to make room for a new one. Raises KvError if none has long been unreachable.

        Each replaced voter becomes a learner, so without such removals the learners would eventually reach their limit.
        """
        config = self._replica.config
        disconnected_by = self._replica.now() - config.replace_after
        learners = [learner for learner in self._learners() if not self._failure_detector.is_reached(learner)]
        links = [link for link in self._peers.links() if link.member in learners and link.since <= disconnected_by]
        may_remove = config.autopilot and config.replace_after  # a `replace_after` of 0 means never
        if not links or not may_remove:
            raise TOO_MANY_LEARNERS.fresh()
        return min(links, key=lambda link: (link.since, link.member)).member

    async def promote(self, learner: int) -> None:
        """Promote a learner for the autopilot, if it and all voters respond now. Raises KvError.

        The autopilot's plan may be seconds old, and a connection can seem open after its peer has died. The larger
        quorum is required as soon as the change is in the log. So if a voter and the learner were both dead, the
        cluster might not even be able to undo the change.
        """
        async with self._exclusive_change():
            needed = [voter.id for voter in self._peers.voters() if voter.id != self._replica.member_id]
            needed.append(learner)
            views = await query_members(self._calls, self._peers, needed)
            for member in needed:
                if views.get(member) is None:
                    raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {self._peers.name_of(member)} does not respond")
            await self._change(MemberChange(op=MemberChange.PROMOTE, member=rpc_pb2.Member(ID=learner)))

    async def replace(self, unreachable: int, learner: int) -> None:
        """Promote a learner and demote an unreachable voter in one change. Raises KvError."""
        async with self._exclusive_change():
            self._check_promote(learner)
            is_voter = unreachable in [voter.id for voter in self._peers.voters()]
            if not is_voter or self._failure_detector.is_reached(unreachable):
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {unreachable:x} is not an unreachable voter")
            promotion = MemberChange(op=MemberChange.PROMOTE, member=rpc_pb2.Member(ID=learner), replaces=unreachable)
            await self._configure(promotion, voters=(learner,), learners=(unreachable,))
            log.info("replaced an unreachable voter with a learner", learner=f"{learner:x}", voter=f"{unreachable:x}")

    async def demote(self, voter: int, seen: dict[int, bool]) -> None:
        """Demote a voter to a learner. Raises KvError.

        `seen` says which voters were reachable when the demotion was decided. If that has changed, the call fails.
        """
        async with self._exclusive_change():
            if seen != {member.id: self._peers.answers(member.id) for member in self._peers.voters()}:
                raise KvError(Code.FAILED_PRECONDITION, "kvstore: the voters have changed in the meantime")
            # The log encodes a demotion as "promote the leader, which is a voter already, in place of `voter`".
            own = rpc_pb2.Member(ID=self._replica.member_id)
            demotion = MemberChange(op=MemberChange.PROMOTE, member=own, replaces=voter)
            await self._configure(demotion, learners=(voter,))
            log.info("demoted a voter to learner", member=f"{voter:x}")

    async def want_voters(self, count: int) -> None:
        """Set the autopilot's target number of voters; 0 removes the target. Works on any member. Raises KvError."""
        if count > VOTERS_MAX:
            raise KvError(Code.INVALID_ARGUMENT, f"kvstore: there can be at most {VOTERS_MAX} voters, not {count}")
        publish = self._peers.publication()
        publish.voters_wanted = count
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())

    def _check_invitation(self, token: str) -> None:
        cluster = self._replica.cluster
        used_ids = [member.id for member in cluster.members()] + cluster.removed()
        # Invitations expire at a time in seconds. An unknown token counts as expired.
        expires_at = cluster.invitations().get(token_hash(token), 0) * 1_000_000_000
        if invited_id(token) in used_ids:
            reason = "has been used by another member"
        elif expires_at <= self._replica.agreed_time():
            reason = "is unknown or has expired"
        else:
            return
        raise KvError(
            Code.PERMISSION_DENIED, f"kvstore: this --join-token {reason}; `kvctl member invite` prints a new one"
        )

    def _check_unstarted(self, existing: Member, peer_urls: list[str]) -> None:
        """Refuse a join under a known member's id, unless that member is a learner that has never started.

        Such a learner has acknowledged nothing, so its id is safe to reuse.
        """
        has_started = bool(existing.instance)
        if not has_started and sorted(existing.peer_urls) == sorted(peer_urls):
            if existing.is_learner:
                return
            raise KvError(
                Code.FAILED_PRECONDITION,
                f"kvstore: this member was added as a voter ({existing.id:x}) and has never started; start it with "
                "--initial-cluster and --initial-cluster-state, instead of --join",
            )

        what = f"{existing.name or 'a member'} ({existing.id:x}) has these peer URLs"
        remove = f"kvctl member remove {existing.id:x}{endpoints_of(self._replica.config.advertise_client_urls)}"
        raise KvError(
            Code.FAILED_PRECONDITION,
            f"kvstore: {what} already. If this is that member, start it with its old data directory. If that is gone, "
            f"it must come back as a new one: {remove}; then start it again",
        )

    async def _change(self, change: MemberChange) -> bytes:
        replica = self._replica
        op = change.op
        if op == MemberChange.UPDATE:
            update = rpc_pb2.MemberUpdateRequest(ID=change.member.ID, peerURLs=change.member.peerURLs)
            await asyncio.shield(self._detach(replica.propose_one(Op.MEMBER_UPDATE, update.SerializeToString())))
        elif op == MemberChange.ADD:
            await self._add(change)
        elif op == MemberChange.REMOVE:
            self._check_remove(change.member.ID)
            await self._remove(change.member.ID)
        elif op == MemberChange.PROMOTE:
            self._check_promote(change.member.ID)
            await self._configure(change, voters=(change.member.ID,))
        else:
            raise KvError(Code.UNIMPLEMENTED, f"unknown membership change of type {op}: upgrade this member")
        log.info("changed the membership", change=MemberChange.Op.Name(op), member=f"{change.member.ID:x}")
        return self._response_to(change).SerializeToString()

    def _response_to(self, change: MemberChange) -> ChangeMembersResponse:
        members = {member.id: member.message() for member in self._replica.cluster.members()}
        if change.op == MemberChange.ADD:  # `_add_second_voter` returns before the addition is applied
            members.setdefault(change.member.ID, change.member)
        return ChangeMembersResponse(
            index=self._replica.store.applied_index,
            member=change.member,
            members=[members[id_] for id_ in sorted(members)],
        )

    async def _add(self, change: MemberChange) -> None:
        member = change.member
        member.ID = self._check_add(list(member.peerURLs), member.isLearner)
        if member.isLearner:
            await self._configure(change, learners=(member.ID,))
        elif len(self._peers.voters()) > 1:
            await self._configure(change, voters=(member.ID,))
        else:
            await self._add_second_voter(change)

    async def _remove(self, member: int) -> None:
        change = MemberChange(op=MemberChange.REMOVE, member=rpc_pb2.Member(ID=member))
        await self._configure(change, removed=(member,))
        log.info("removed a member", member=f"{member:x}")

    async def _add_second_voter(self, change: MemberChange) -> None:
        """Add a second voter to a cluster with one voter. Returns when the change is on this member's disk.

        From then on a quorum needs both voters, so nothing is committed until the new member has started, as in etcd.
        The operator starts the new member only after this call has returned, so the call cannot wait for the commit.
        Returning early is safe, because an entry on the disk of the only voter cannot be lost.
        """
        added = change.member.ID
        task = self._detach(self._configure(change, voters=(added,)))
        while not task.done() and not self._peers.is_pending(added):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_SECONDS)
        if task.done():
            await task  # raises the change's error, if it has failed

    def _detach(self, change: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run a change as a task that outlives its caller. The next change waits for that task."""
        self._detached = asyncio.get_running_loop().create_task(change)
        self._detached.add_done_callback(_note_failed)
        return self._detached

    async def _configure(
        self, change: MemberChange, *, voters: Ids = (), learners: Ids = (), removed: Ids = ()
    ) -> None:
        """Change Raft's configuration, with `change` as its context, and wait until it is applied. Raises KvError."""
        node = self._replica.node
        context = change.SerializeToString(deterministic=True)
        raft_change = ConfigurationChange(voters=voters, learners=learners, removed=removed, context=context)
        await fail_async("memberBeforePropose")
        try:
            if node.term != self._term:  # another leader may have changed the membership since the checks
                raise LEADER_CHANGED.fresh()
            await node.change_configuration(raft_change)
        except ChangeRefused as error:
            raise KvError(Code.FAILED_PRECONDITION, f"etcdserver: {error}") from None
        except NotLeader:
            raise LEADER_CHANGED.fresh() from None
        except Stopped:
            raise STOPPED.fresh() from None

    async def stop(self) -> None:
        if self._detached is not None:
            self._detached.cancel()
            await asyncio.gather(self._detached, return_exceptions=True)

    # etcd's checks

    def _check_add(self, peer_urls: list[str], learner: bool) -> int:
        """Validate an addition, and return the id for the new member."""
        members = self._peers.table()
        self._check_quorum_of_new(learner)
        new_id = self._new_id(peer_urls)
        if new_id in [member.id for member in members]:
            raise MEMBER_ID_EXISTS.fresh()
        if self._member_at(peer_urls) is not None:
            raise PEER_URL_EXISTS.fresh()
        if learner and len(self._learners()) >= self._replica.config.max_learners:
            raise TOO_MANY_LEARNERS.fresh()
        return new_id

    def _new_id(self, peer_urls: list[str]) -> int:
        """Derive an id from the URLs and the time, as etcd does, but never that of a removed member."""
        removed = self._replica.cluster.removed()
        seconds = self._replica.wall_clock() // 1_000_000_000
        while True:
            new_id = member_id(peer_urls, str(seconds))
            if new_id and new_id not in removed:
                return new_id
            seconds += 1  # a member with these URLs was added and removed within this second

    def _check_remove(self, removed: int) -> None:
        replica = self._replica
        member = self._peers.row(removed)
        voters = self._peers.voters()
        is_learner = member is not None and member.is_learner
        if replica.config.strict_reconfig_check and not is_learner:
            self._check_quorum_without(removed, voters)
        # An earlier release may have left a removed member in Raft's configuration, so allow removing it again.
        if member is None and removed not in replica.node.status().configuration.members():
            raise MEMBER_NOT_FOUND.fresh()
        if [voter.id for voter in voters] == [removed]:
            raise NOT_ENOUGH_STARTED.fresh()  # even without strict checks: no voter would be left

    def _check_quorum_without(self, removed: int, voters: list[Member]) -> None:
        others = [voter for voter in voters if voter.id != removed]
        if _count_started(others) < _quorum(len(others)):
            self._reject("too few started members would remain", NOT_ENOUGH_STARTED)
        if not self._peers.answers(removed):
            return  # a member that is down contributes nothing to the quorum
        # Both counts leave out the member that is removed.
        if self._connected_voters(self._health_seconds) - 1 < _quorum(len(voters) - 1):
            self._reject("too few members have been connected for long enough", UNHEALTHY)

    def _check_promote(self, promoted: int) -> None:
        replica = self._replica
        member = self._peers.row(promoted)
        if member is None:
            raise MEMBER_NOT_FOUND.fresh()

        progress = replica.node.status().progress
        if promoted in progress:
            leader_index = progress[replica.member_id].match_index
            if progress[promoted].match_index * 100 < leader_index * READY_PERCENT:
                raise LEARNER_NOT_READY.fresh()

        voters = self._peers.voters()
        if replica.config.strict_reconfig_check:
            started = _count_started(voters) + 1  # including the learner
            if started < _quorum(len(voters) + 1):
                self._reject("not enough members have started", NOT_ENOUGH_STARTED)
        if not member.is_learner:
            raise NOT_A_LEARNER.fresh()

    def _member_at(self, peer_urls: list[str]) -> Member | None:
        """Return the member that has any of these URLs."""
        for member in self._peers.table():
            if not set(peer_urls).isdisjoint(member.peer_urls):
                return member
        return None

    def _learners(self) -> list[int]:
        return [member.id for member in self._peers.table() if member.is_learner]

    def _voters_with_pending(self) -> list[Member]:
        """Return the voters, including those being added, since Raft already counts them."""
        return [member for member in self._peers.table_and_pending() if not member.is_learner]

    def _check_quorum_of_new(self, learner: bool) -> None:
        """Refuse the addition if the cluster could lose its quorum should the new member never start."""
        if not self._replica.config.strict_reconfig_check:
            return
        if not learner and not self._is_ready_to_add():
            self._reject("not enough members have started", NOT_ENOUGH_STARTED)
        if not self.is_healthy():
            self._reject("too few voters have been connected for long enough to add a member", UNHEALTHY)

    def _is_ready_to_add(self) -> bool:
        """Whether the voters that have started would be a quorum even without the new one."""
        voters = self._voters_with_pending()
        started = _count_started(voters)
        if started == 1 and len(voters) == 1:
            return True  # otherwise a cluster of one could never grow
        return started >= _quorum(len(voters) + 1)

    def is_healthy(self) -> bool:
        """Whether the connected voters would still be a quorum if one more member is added and never starts."""
        voters = len(self._voters_with_pending())
        return voters == 1 or self._connected_voters(self._health_seconds) >= _quorum(voters + 1)

    def _connected_voters(self, seconds: float) -> int:
        """How many voters have been connected for `seconds`, including this member."""
        replica = self._replica
        connected_by = replica.now() - seconds
        count = 0
        for voter in self._voters_with_pending():
            since = self._peers.connected_since(voter.id)
            is_steady = since is not None and since <= connected_by
            if is_steady or voter.id == replica.member_id:
                count += 1
        return count

    def _reject(self, reason: str, error: KvError) -> NoReturn:
        log.info("refused a membership change", reason=reason)
        raise error.fresh()


def _quorum(voters: int) -> int:
    return voters // 2 + 1


def _count_started(members: list[Member]) -> int:
    """Count the members that have published their names, which an added member does at its first start."""
    return len([member for member in members if member.name])


def _note_failed(task: "asyncio.Task[Any]") -> None:
    """Log the failure of a detached change, whose caller may be gone."""
    if not task.cancelled() and task.exception() is not None:
        log.warning("could not complete a membership change", reason=str(task.exception()))
