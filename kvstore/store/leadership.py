"""Follows who leads the cluster: logs the changes, moves the leadership for an operator, and explains timeouts."""

from math import ceil
from typing import Final, final

import structlog

from kvstore.errors import (
    BAD_LEADER_TRANSFEREE,
    LEADER_CHANGED,
    NOT_LEADER,
    TIMEOUT,
    TIMEOUT_CONNECTION_LOST,
    TIMEOUT_LEADER_FAIL,
    KvError,
)
from kvstore.settings.config import ELECTION_TIMEOUT_MS_MAX
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from raft.node import Status
from raft.transport.grpc import GrpcTransport
from raft.types import NO_NODE, Role

log = structlog.get_logger(__name__)


ROUND_TRIPS_PER_ELECTION: Final = 10  # the usual rule, which leaves room for a retransmission and a slow disk
# How long a new leader waits before it checks the round trip. Its first samples are inflated by its first commit.
SETTLED_SECONDS: Final = 10.0
STEP_MS: Final = 50  # the advised heartbeat interval is a multiple of this


@final
class TimeoutAdvice:
    """Warns if the election timeout is too short for the round trip that the leader measures."""

    def __init__(self, election_timeout_ms: int) -> None:
        self._election_timeout_ms = election_timeout_ms
        self._has_warned = False

    def check(self, round_trip: float, leader_for: float) -> None:
        """Warn at most once. Both arguments are in seconds, and `leader_for` is how long this member has led."""
        round_trip_ms = round_trip * 1000
        is_too_short = ROUND_TRIPS_PER_ELECTION * round_trip_ms > self._election_timeout_ms
        if self._has_warned or leader_for < SETTLED_SECONDS or not is_too_short:
            return
        self._has_warned = True
        heartbeat = min(STEP_MS * ceil(round_trip_ms / STEP_MS), ELECTION_TIMEOUT_MS_MAX // ROUND_TRIPS_PER_ELECTION)
        log.warning(
            "the election timeout is too short for the round trip to a majority, which may cause needless elections",
            round_trip_ms=round(round_trip_ms),
            set_on_all_members=(
                f"--heartbeat-interval={heartbeat} --election-timeout={ROUND_TRIPS_PER_ELECTION * heartbeat}"
            ),
        )


@final
class Leadership:
    def __init__(self, replica: Replica, peers: Peers, transport: GrpcTransport) -> None:
        self._replica = replica
        self._peers = peers
        self._transport = transport
        self._timeout_advice = TimeoutAdvice(replica.config.election_timeout)
        self._role = Role.FOLLOWER
        self._leader_since = 0.0  # when the current leader became known, by the monotonic clock
        self.changes = 0  # how often a new leader became known

    def note_role(self, status: Status) -> None:
        if status.role is self._role:
            return
        if status.role is Role.LEADER:
            log.info("became leader", term=status.term)
        elif self._role is Role.LEADER:
            log.info("lost leadership", term=status.term)
        elif status.role is Role.CANDIDATE:
            log.info("campaigning", term=status.term)
        self._role = status.role

    def note_leader_change(self, former_leader: int, status: Status) -> None:
        if status.leader_id == NO_NODE:
            log.info("lost leader", leader=self._peers.name_of(former_leader), term=status.term)
            return
        self.changes += 1
        self._leader_since = self._replica.now()
        if status.leader_id != self._replica.member_id:
            log.info("found leader", leader=self._peers.name_of(status.leader_id), term=status.term)

    def check_election_timeout(self, now: float) -> None:
        """On the leader, check that the election timeout suits the round trip to the other members."""
        if self._replica.leads:
            self._timeout_advice.check(self._replica.node.round_trip, now - self._leader_since)

    async def move_to(self, to: int) -> None:
        """Hand leadership to member `to` for an operator, and suspend the leader priorities. Raises KvError."""
        if not self._replica.leads:
            raise NOT_LEADER.fresh()
        if to == self._replica.member_id:
            self._suspend_priorities()
            return
        if to not in [voter.id for voter in self._peers.voters()]:
            raise BAD_LEADER_TRANSFEREE.fresh()
        if not await self._replica.node.transfer_leadership(to):
            raise TIMEOUT.fresh()
        if self._replica.leader_id != to:
            raise LEADER_CHANGED.fresh()
        self._suspend_priorities()
        await self._peers.views.exchange(to)  # tell the new leader now, since the operator may stop this member next

    def _suspend_priorities(self) -> None:
        """Record that an operator has chosen this term's leader, so that no preferred member takes over."""
        self._peers.views.chosen_term = self._replica.node.term

    def timeout_error(self, since: float) -> KvError:
        """Return the etcd error for the most likely cause of a request's timeout. `since` is its arrival time."""
        election_seconds = 2 * self._replica.config.election_timeout / 1000
        arrived_during_election = self._leader_since - election_seconds < since < self._leader_since
        if arrived_during_election:
            return TIMEOUT_LEADER_FAIL
        connected = self._transport.connected()
        if self._replica.leads:
            voters = {voter.id for voter in self._peers.voters()}
            lacks_quorum = len(voters & connected) + 1 <= len(voters) // 2
            return TIMEOUT_CONNECTION_LOST if lacks_quorum else TIMEOUT
        if self._replica.leader_id != NO_NODE and self._replica.leader_id not in connected:
            return TIMEOUT_CONNECTION_LOST
        return TIMEOUT
