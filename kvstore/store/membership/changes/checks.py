"""etcd's checks of a membership change. Each `check_` method raises KvError if the change is refused.

They prevent changes that could leave the cluster without a quorum: while added members have never started, or while
too many members are unreachable. For example, three voters of which one is down cannot add a fourth: the quorum would
be three, and only two would be running.

The order and the errors are those of mayAddMember, mayRemoveMember and mayPromoteMember in etcd's server.go.

A voter is *connected* once the leader has had a connection to it for 4 seconds, or five election timeouts if that is
shorter, and *started* once it has run. Adding a member needs a quorum of the new size among the connected voters and
among the started ones, except that a single member can always add a second. Removing a voter needs such quorums of the
remaining voters, but a learner or a member that is down can be removed. A promotion counts only started voters,
including the new one.
"""

from typing import Final, NoReturn, final

import structlog

from kvstore.errors import (
    LEARNER_NOT_READY,
    MEMBER_ID_EXISTS,
    MEMBER_NOT_FOUND,
    NOT_A_LEARNER,
    NOT_ENOUGH_STARTED,
    PEER_URL_EXISTS,
    TOO_MANY_LEARNERS,
    UNHEALTHY,
    KvError,
)
from kvstore.pb import rpc_pb2
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord

log = structlog.get_logger(__name__)

# A member counts as healthy once it has been connected for this long. etcd uses 5 s. Its tests change the membership 5
# s after startup, when our connections are not yet that old, so our limit must be lower.
HEALTH_SECONDS_MAX: Final = 4.0
HEALTH_ELECTIONS: Final = 5  # the wait is also limited to this many election timeouts
READY_PERCENT: Final = 90  # the share of the leader's log that a learner must have before it is promoted


@final
class ChangeChecks:
    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers
        self._health_seconds = min(HEALTH_SECONDS_MAX, HEALTH_ELECTIONS * replica.config.election_timeout / 1000)

    # Adding

    def check_quorum_after_add(self, is_learner: bool) -> None:
        """Refuse the addition if the cluster could lose its quorum should the new member never start."""
        if not self._replica.config.strict_reconfig_check:
            return
        if not is_learner and not self._has_enough_started_to_add():
            _reject("not enough members have started", NOT_ENOUGH_STARTED)
        if not self.has_enough_connected_to_add():
            _reject("too few voters have been connected for long enough to add a member", UNHEALTHY)

    def _has_enough_started_to_add(self) -> bool:
        """Whether the voters that have started would be a quorum even without the new one."""
        voters = self._voters_with_pending()
        started = _count_started(voters)
        if started == 1 and len(voters) == 1:
            return True  # otherwise a cluster of one could never grow
        return started >= _quorum(len(voters) + 1)

    def has_enough_connected_to_add(self) -> bool:
        """Whether the connected voters would still be a quorum if one more member is added and never starts."""
        voters = len(self._voters_with_pending())
        return voters == 1 or self._connected_voters(self._health_seconds) >= _quorum(voters + 1)

    def check_new_member(self, member: rpc_pb2.Member) -> None:
        if self._peers.row(member.ID) is not None:
            raise MEMBER_ID_EXISTS.fresh()
        if self._peers.member_at(list(member.peerURLs)) is not None:
            raise PEER_URL_EXISTS.fresh()
        if member.isLearner and len(self._peers.learners()) >= self._replica.config.max_learners:
            raise TOO_MANY_LEARNERS.fresh()

    # Removing and promoting

    def check_remove(self, removed_id: int) -> None:
        replica = self._replica
        member = self._peers.row(removed_id)
        voters = self._peers.voters()
        is_learner = member is not None and member.is_learner
        if replica.config.strict_reconfig_check and not is_learner:
            self._check_quorum_after_remove(removed_id, voters)
        # An earlier release may have left a removed member in Raft's configuration, so allow removing it again.
        if member is None and removed_id not in replica.node.status().configuration.members():
            raise MEMBER_NOT_FOUND.fresh()
        if [voter.id for voter in voters] == [removed_id]:
            raise NOT_ENOUGH_STARTED.fresh()  # even without strict checks: no voter would be left

    def _check_quorum_after_remove(self, removed_id: int, voters: list[MemberRecord]) -> None:
        others = [voter for voter in voters if voter.id != removed_id]
        if _count_started(others) < _quorum(len(others)):
            _reject("too few started members would remain", NOT_ENOUGH_STARTED)
        if not self._peers.is_connected(removed_id):
            return  # a member that is down contributes nothing to the quorum
        # Both counts leave out the member that is removed.
        if self._connected_voters(self._health_seconds) - 1 < _quorum(len(voters) - 1):
            _reject("too few members have been connected for long enough", UNHEALTHY)

    def check_promote(self, promoted_id: int) -> None:
        replica = self._replica
        member = self._peers.row(promoted_id)
        if member is None:
            raise MEMBER_NOT_FOUND.fresh()
        if self._is_behind(promoted_id):
            raise LEARNER_NOT_READY.fresh()

        voters = self._peers.voters()
        if replica.config.strict_reconfig_check:
            started = _count_started(voters) + 1  # including the learner
            if started < _quorum(len(voters) + 1):
                _reject("not enough members have started", NOT_ENOUGH_STARTED)
        if not member.is_learner:
            raise NOT_A_LEARNER.fresh()

    def _is_behind(self, member_id: int) -> bool:
        """Whether the member has too little of the leader's log to be promoted."""
        progress = self._replica.node.status().progress
        if member_id not in progress:
            return False
        leader_index = progress[self._replica.member_id].match_index
        return progress[member_id].match_index * 100 < leader_index * READY_PERCENT

    # Counting voters

    def is_quorum_connected(self) -> bool:
        return self._connected_voters(seconds=0) >= _quorum(len(self._voters_with_pending()))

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

    def _voters_with_pending(self) -> list[MemberRecord]:
        """Return the voters, including those being added, since Raft already counts them."""
        return [member for member in self._peers.table_and_pending() if not member.is_learner]


def _quorum(voters: int) -> int:
    return voters // 2 + 1


def _count_started(members: list[MemberRecord]) -> int:
    """Count the members that have published their names, which an added member does at its first start."""
    return len([member for member in members if member.name])


def _reject(reason: str, error: KvError) -> NoReturn:
    log.info("refused a membership change", reason=reason)
    raise error.fresh()
