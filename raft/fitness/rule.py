"""The fitness rule: a member is slow or stalled only if a quorum of the other members is doing much better.

So overload, a large entry and an election, which delay all members, make none of them slow or stalled. A stalled
member always has a successor, and its clients have somewhere to go. Safety never depends on a verdict.

The rule does no I/O, and counts polls instead of reading a clock. A member whose event loop was blocked has not read
its messages either, so that time must not count against anybody.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final, final

from raft.core import quorum
from raft.messages import Vitals
from raft.types import NO_NODE, Configuration, Index, NodeId

# The rule's unit of time is a period: the election timeout, but no less than this, since a busy machine has pauses.
PERIOD_MS_MIN: Final = 1000
POLLS_PER_PERIOD: Final = 5
STALLED_POLLS: Final = 2 * POLLS_PER_PERIOD
LEADERLESS_ELECTIONS: Final = 3  # as in etcd
ISOLATED_ELECTIONS: Final = 2  # the same for a member that hears nobody, and so has no election to wait for
FACTOR: Final = 5  # how many times as long as a peer a member must take to be much slower
# A shorter delay is never slow, however fast the peers are. This is above one period of CPU throttling (100 ms), and
# below a TCP retransmission (200 ms).
SLOW_PERIODS: Final = 0.15
SLOW_APPLY_PERIODS: Final = 0.5  # applies differ more, because only the client's member builds the response
# A member stays slow for this long after the last verdict, since lost packets also interrupt the reports that it needs.
PROBATION_POLLS: Final = 5 * POLLS_PER_PERIOD


class Condition(Enum):
    FIT = "fit"
    SLOW = "slow"  # it makes progress, but a quorum of the others is much faster
    STALLED = "stalled"  # it makes no progress, but a quorum of the others does
    LEADERLESS = "leaderless"  # it has no leader, and cannot tell whether the others have one


@dataclass(frozen=True, slots=True)
class Fitness:
    condition: Condition = Condition.FIT
    reason: str = ""  # for people; empty if the member is fit
    successors: tuple[NodeId, ...] = ()  # the voters that are doing much better

    @property
    def problem(self) -> str:
        """The condition with its reason, or "" if the member is fit."""
        return "" if self.condition is Condition.FIT else f"{self.condition.value}: {self.reason}"

    @property
    def makes_progress(self) -> bool:
        return self.condition in (Condition.FIT, Condition.SLOW)


_FIT: Final = Fitness()


@dataclass(slots=True, kw_only=True)
class Observation:
    """What a member knows about itself at a poll."""

    configuration: Configuration
    leader_id: NodeId  # NO_NODE unless this member leads, or has heard the leader within an election timeout
    applied: Index
    apply_slices: int = 0  # grows while the state machine computes a large entry
    save_ms: int = 0  # what saves have repeatedly taken, unless load explains it
    apply_ms: int = 0
    saving_ms: int = 0  # the age of the save in progress
    applying_ms: int = 0
    delay_ms: int = 0  # how late the reports of every peer have repeatedly been


@final
class _Peer:
    def __init__(self, vitals: Vitals) -> None:
        self.vitals = vitals
        self.silent_polls = 0  # polls since its last report
        self.doubtful_polls = 0  # polls since it last reported that it is fit

    @property
    def is_unfit(self) -> bool:
        return self.doubtful_polls > POLLS_PER_PERIOD


@final
class FitnessRule:
    def __init__(self, election_ms: int) -> None:
        self.period_ms = max(election_ms, PERIOD_MS_MIN)
        self.poll_ms = self.period_ms // POLLS_PER_PERIOD
        self._election_ms = election_ms
        self._peers: dict[NodeId, _Peer] = {}  # those that have reported within a period
        self._reporters: set[NodeId] = set()  # those that have ever reported, which older releases do not
        self._leader_id = NO_NODE
        self._leaderless_ms = 0
        self._probation_polls = 0
        self._slow_reason = ""
        self._behind_polls = 0  # for how long a quorum has been going on without this member
        self._work_ms = 0  # that quorum's longest save or apply meanwhile; this member has the same work to do
        self._position = (0, 0)  # the applied index and the apply slices at the last poll

    @property
    def has_contact(self) -> bool:
        """Whether this member leads, or it and its leader hear each other."""
        return not self._leaderless_ms

    def hears(self, node_id: NodeId) -> bool:
        return node_id in self._peers

    def unfit_peers(self) -> frozenset[NodeId]:
        """Return the peers that have reported nothing but trouble for a period. Older releases never do."""
        return frozenset(node_id for node_id, peer in self._peers.items() if peer.is_unfit)

    def receive(self, sender: NodeId, vitals: Vitals) -> None:
        peer = self._peers.get(sender)
        if peer is None:
            peer = self._peers[sender] = _Peer(vitals)
            self._reporters.add(sender)
        peer.vitals = vitals
        peer.silent_polls = 0
        if vitals.is_fit:
            peer.doubtful_polls = 0
        if sender == self._leader_id and vitals.hears_receiver:
            self._leaderless_ms = 0

    def poll(self, own: Observation) -> Fitness:
        """Return this member's fitness. Call this every `poll_ms`."""
        self._age_reports()
        self._check_contact(own.leader_id)
        if ahead := self._quorum_ahead(own):
            self._behind_polls += 1
            self._work_ms = max(self._work_ms, *[self._peers[voter].vitals.work_ms for voter in ahead])
        else:
            self._behind_polls = 0
            self._work_ms = 0
        self._position = (own.applied, own.apply_slices)
        self._probation_polls = max(0, self._probation_polls - 1)
        fitness = self._verdict(own)
        if fitness.condition is Condition.SLOW and fitness.successors:
            self._probation_polls = PROBATION_POLLS
            self._slow_reason = fitness.reason
        return fitness

    def recheck(self, own: Observation) -> Fitness:
        """Return this member's fitness between two polls. No time passes, so it can only have recovered."""
        if own.leader_id not in (NO_NODE, self._leader_id):
            self._leaderless_ms = 0
        return self._verdict(own)

    def _age_reports(self) -> None:
        for node_id, peer in list(self._peers.items()):
            peer.silent_polls += 1
            peer.doubtful_polls += 1
            if peer.silent_polls > POLLS_PER_PERIOD:
                del self._peers[node_id]

    def _check_contact(self, leader_id: NodeId) -> None:
        self._leader_id = leader_id
        leader = self._peers.get(leader_id)
        is_unheard = leader is not None and not leader.vitals.hears_receiver
        if leader_id == NO_NODE or is_unheard:
            self._leaderless_ms += self.poll_ms
        else:
            self._leaderless_ms = 0

    def _quorum_that(self, does_better: Callable[[Vitals], bool], own: Observation) -> tuple[NodeId, ...]:
        """Return the fit voters that do better than this member if they are a quorum, and otherwise nobody."""
        better = [node_id for node_id, peer in self._peers.items() if does_better(peer.vitals) and not peer.is_unfit]
        return _quorum_among(better, own.configuration)

    def _quorum_ahead(self, own: Observation) -> tuple[NodeId, ...]:
        """Return a quorum that has a leader while this member has none, or is ahead while this member stands still."""
        if not self.has_contact:
            return self._quorum_that(lambda peer: True, own)
        if (own.applied, own.apply_slices) != self._position:
            return ()
        return self._quorum_that(lambda peer: peer.applied > own.applied, own)

    def _verdict(self, own: Observation) -> Fitness:
        is_overdue = self._behind_polls >= max(STALLED_POLLS, FACTOR * self._work_ms / self.poll_ms)
        if is_overdue and (voters := self._quorum_ahead(own)):
            return Fitness(Condition.STALLED, self._why_behind(own), voters)
        is_isolated = not self._peers and _quorum_among(sorted(self._reporters), own.configuration)
        elections = ISOLATED_ELECTIONS if is_isolated else LEADERLESS_ELECTIONS
        if self._leaderless_ms > max(elections * self._election_ms, PERIOD_MS_MIN):
            return Fitness(Condition.LEADERLESS, "it reaches no leader")
        return self._compare_delays(own)

    def _compare_delays(self, own: Observation) -> Fitness:
        def much_faster(own_ms: int, peer_ms: Callable[[Vitals], int], periods_min: float) -> tuple[NodeId, ...]:
            if own_ms < periods_min * self.period_ms:
                return ()
            return self._quorum_that(lambda peer: own_ms >= FACTOR * peer_ms(peer), own)

        if voters := much_faster(own.save_ms, lambda peer: peer.save_ms, SLOW_PERIODS):
            return Fitness(Condition.SLOW, f"fsync takes {own.save_ms} ms", voters)
        if voters := much_faster(own.apply_ms, lambda peer: peer.apply_ms, SLOW_APPLY_PERIODS):
            return Fitness(Condition.SLOW, f"applying entries takes {own.apply_ms} ms", voters)
        if voters := much_faster(own.delay_ms, lambda peer: peer.delay_ms, SLOW_PERIODS):
            return Fitness(Condition.SLOW, f"its network, CPU or disk delays messages by {own.delay_ms} ms", voters)
        return Fitness(Condition.SLOW, self._slow_reason) if self._probation_polls else _FIT

    def _why_behind(self, own: Observation) -> str:
        if not self.has_contact:
            return "it does not reach the leader that the other members have"
        if own.applying_ms >= self.period_ms:
            return f"applying an entry has not finished for {own.applying_ms // 1000} s"
        if own.saving_ms >= self.period_ms:
            return f"fsync has not returned for {own.saving_ms // 1000} s"
        return "it is waiting for entries or a snapshot"


def _quorum_among(members: list[NodeId], configuration: Configuration) -> tuple[NodeId, ...]:
    """Return the voters among these members if they are a quorum, and otherwise nobody."""
    if not members or quorum.reached(configuration, dict.fromkeys(members, 1)) != 1:
        return ()
    return tuple(voter for voter in configuration.voters if voter in members)
