"""The fitness rule: a member is slow or stalled only if a quorum of the other members is doing much better.

So overload, a large entry and an election, which delay all members, make none of them slow or stalled. A stalled
member always has a successor, and its clients have somewhere to go. Safety never depends on a verdict.

The rule does no I/O, and counts polls instead of reading a clock. A member whose event loop was blocked has not read
its messages either, so that time must not count against anybody.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final, final

from raft.core import quorum
from raft.messages import Vitals
from raft.types import NO_NODE, Configuration, Index, NodeId

# The rule's unit of time is a period: the election timeout, but no less than this, since a busy machine has pauses.
PERIOD_MS_MIN: Final = 1000
POLLS_PER_PERIOD: Final = 5
STALLED_PERIODS: Final = 2
LEADERLESS_ELECTIONS: Final = 3  # as in etcd
ISOLATED_ELECTIONS: Final = 2  # the same for a member that hears nobody, and so has no election to wait for
FACTOR: Final = 5  # how many times as long as a peer a member must take to be much slower
SLOW_SAVE_PERIODS: Final = 0.1  # a shorter save, apply or delay is never slow, however fast the peers are
SLOW_APPLY_PERIODS: Final = 0.5
SLOW_DELAY_PERIODS: Final = 0.15  # above one period of CPU throttling (100 ms), and below a TCP retransmission (200 ms)
PROBATION_POLLS: Final = 5 * POLLS_PER_PERIOD  # a member stays slow for this long after the last sign of it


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


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What a member knows about itself at a poll."""

    configuration: Configuration
    leader_id: NodeId  # NO_NODE unless this member leads, or has heard the leader within an election timeout
    applied: Index
    apply_slices: int = 0  # grows while the state machine computes a large entry
    save_ms: int = 0  # what several of the last few saves have taken, so that one hiccup does not count
    apply_ms: int = 0
    saving_ms: int = 0  # the age of the save in progress
    applying_ms: int = 0
    delay_ms: int = 0  # how late messages have repeatedly been, unless load explains it (delays.py)


@final
class _Lead:
    """For how many polls a peer has been doing better than this member, in each respect."""

    def __init__(self) -> None:
        self.contact = 0
        self.progress = 0
        self.saves = 0
        self.applies = 0
        self.delays = 0
        self.work_ms = 0  # the peer's longest save or apply while it was ahead; this member has the same work to do


@final
class _Peer:
    def __init__(self, vitals: Vitals) -> None:
        self.vitals = vitals
        self.silent_polls = 0  # polls since its last report
        self.doubtful_polls = 0  # polls since it last reported that it is fit
        self.lead = _Lead()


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
        self._position = (0, 0)  # the applied index and the apply slices at the last poll

    @property
    def has_contact(self) -> bool:
        """Whether this member leads, or it and its leader hear each other."""
        return not self._leaderless_ms

    def hears(self, node_id: NodeId) -> bool:
        return node_id in self._peers

    def unfit_peers(self) -> frozenset[NodeId]:
        """Return the peers that have reported nothing but trouble for a period. Older releases never do."""
        return frozenset(node_id for node_id, peer in self._peers.items() if peer.doubtful_polls > POLLS_PER_PERIOD)

    def receive(self, sender: NodeId, vitals: Vitals) -> None:
        peer = self._peers.setdefault(sender, _Peer(vitals))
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
        position = (own.applied, own.apply_slices)
        for peer in self._peers.values():
            self._compare(peer, own, has_moved=position != self._position)
        self._position = position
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
        for peer in self._peers.values():
            if self.has_contact:
                peer.lead.contact = 0
            if (own.applied, own.apply_slices) != self._position:
                peer.lead.progress = 0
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

    def _compare(self, peer: _Peer, own: Observation, has_moved: bool) -> None:
        if peer.doubtful_polls > POLLS_PER_PERIOD:
            peer.lead = _Lead()
            return
        vitals = peer.vitals
        lead = peer.lead
        # A peer has no leader for a moment during a handover. That neither adds to its lead nor ends it.
        step = 1 if vitals.is_fit else 0
        is_ahead = vitals.applied > own.applied and not has_moved
        saves_faster = own.save_ms >= max(SLOW_SAVE_PERIODS * self.period_ms, FACTOR * vitals.save_ms)
        applies_faster = own.apply_ms >= max(SLOW_APPLY_PERIODS * self.period_ms, FACTOR * vitals.apply_ms)
        is_more_punctual = own.delay_ms >= max(SLOW_DELAY_PERIODS * self.period_ms, FACTOR * vitals.delay_ms)
        lead.contact = lead.contact + step if self._leaderless_ms > self.poll_ms else 0
        lead.progress = lead.progress + step if is_ahead else 0
        lead.work_ms = max(lead.work_ms, vitals.save_ms, vitals.apply_ms) if is_ahead else 0
        lead.saves = lead.saves + step if saves_faster else 0
        lead.applies = lead.applies + step if applies_faster else 0
        lead.delays = lead.delays + step if is_more_punctual else 0

    def _verdict(self, own: Observation) -> Fitness:
        leads = [(node_id, peer.lead) for node_id, peer in self._peers.items()]
        in_contact = [node_id for node_id, lead in leads if lead.contact >= STALLED_PERIODS * POLLS_PER_PERIOD]
        ahead = [node_id for node_id, lead in leads if self._is_far_ahead(lead)]

        if voters := _quorum_among(in_contact, own.configuration):
            return Fitness(Condition.STALLED, "it does not reach the leader that the other members have", voters)
        if voters := _quorum_among(ahead, own.configuration):
            return Fitness(Condition.STALLED, self._why_behind(own), voters)
        is_isolated = not self._peers and _quorum_among(sorted(self._reporters), own.configuration)
        elections = ISOLATED_ELECTIONS if is_isolated else LEADERLESS_ELECTIONS
        if self._leaderless_ms > max(elections * self._election_ms, PERIOD_MS_MIN):
            return Fitness(Condition.LEADERLESS, "it reaches no leader")
        return self._compare_speed(own, leads)

    def _compare_speed(self, own: Observation, leads: list[tuple[NodeId, _Lead]]) -> Fitness:
        faster_saves = [node_id for node_id, lead in leads if lead.saves >= POLLS_PER_PERIOD]
        faster_applies = [node_id for node_id, lead in leads if lead.applies >= POLLS_PER_PERIOD]
        more_punctual = [node_id for node_id, lead in leads if lead.delays]  # a starved member has few polls

        if voters := _quorum_among(faster_saves, own.configuration):
            return Fitness(Condition.SLOW, f"fsync takes {own.save_ms} ms", voters)
        if voters := _quorum_among(faster_applies, own.configuration):
            return Fitness(Condition.SLOW, f"applying entries takes {own.apply_ms} ms", voters)
        if voters := _quorum_among(more_punctual, own.configuration):
            return Fitness(Condition.SLOW, f"its network, CPU or disk delays messages by {own.delay_ms} ms", voters)
        return Fitness(Condition.SLOW, self._slow_reason) if self._probation_polls else Fitness()

    def _is_far_ahead(self, lead: _Lead) -> bool:
        return lead.progress * self.poll_ms >= max(STALLED_PERIODS * self.period_ms, FACTOR * lead.work_ms)

    def _why_behind(self, own: Observation) -> str:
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
