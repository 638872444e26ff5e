"""The state machine of one member: `tick` lets time pass, `receive` takes a message, and both return what to send.

probe begins --timeout--> asks helpers --interval--> no ack: suspects it -----------> next probe
      |                        |                                                         ^
      +------ ACK -------------+---------------------------------------------------------+

The protocol is SWIM with the Lifeguard extensions. A helper is a member that is asked to ping the target on our behalf.
An incarnation is a version number that only the member itself raises, to refute a suspicion.

The health score estimates how likely this member is itself the slow one. It rises with missed acks, and stretches the
probe's timeout and interval: at a score of 2, both are three times as long.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, final

from kvstore.gossip.config import Config
from kvstore.gossip.messages import Kind, Message, State, Update
from kvstore.gossip.view import ClusterView, Record

# A helper waits for only this share of the probe timeout, so that its NACK arrives before the requester's probe ends.
_HELPER_TIMEOUT_SHARE: Final = 0.6
_JITTER_STEPS: Final = 1000  # the resolution of the first probe's random delay


@dataclass(slots=True)
class _Probe:
    member: int
    number: int
    began: float
    answered: bool = False
    helpers_asked: int = 0
    nacks: int = 0  # how many helpers have reported that they get no ack either


@dataclass(slots=True, frozen=True)
class _IndirectPing:
    """A ping that this member sends on behalf of another member."""

    requester: int
    number: int  # the number of the requester's probe
    deadline: float  # deadline for the ack; after that, the requester gets a NACK


@final
class Gossip:
    def __init__(
        self,
        member_id: int,
        incarnation: int,
        random_below: Callable[[int], int],
        now: float,
        config: Config | None = None,
    ) -> None:
        """Create the state machine of the member `member_id`.

        `incarnation` must be higher than any that this member has had.
        `random_below(n)` returns a random number in [0, n).
        """
        self.member_id = member_id
        self.config = Config() if config is None else config
        self.view = ClusterView(member_id, incarnation, self.config, self._report_change)
        self.records = self.view.records  # by member
        # Called with a member, its old state and its new state.
        self.on_change: Callable[[int, State, State], None] | None = None
        self._random_below = random_below
        self._others: list[int] = []  # the other members; `_choose` shuffles this list
        self._probe_order: list[int] = []  # the members still to probe in this round; the last one is next
        self._probe: _Probe | None = None
        self._indirect_pings: dict[int, _IndirectPing] = {}  # keyed by the number of the ping that this member sent
        self._last_ping_number = 0
        # The first probe is delayed at random, so that members that start together do not probe at the same time.
        self._next_probe_at = now + self.config.probe_interval * random_below(_JITTER_STEPS) / _JITTER_STEPS
        self._next_spread_at = now

    def set_members(self, members: Iterable[int]) -> None:
        """Set the members of the cluster. Messages from any other sender are ignored."""
        others = set(members) - {self.member_id}
        for member in self.records.keys() - others:
            self.view.remove(member)
        for member in sorted(others - self.records.keys()):
            self.records[member] = Record()
            position = self._random_below(len(self._probe_order) + 1)
            self._probe_order.insert(position, member)
        self._others = sorted(others)

    def _report_change(self, member: int, old_state: State, new_state: State) -> None:
        if self.on_change is not None:
            self.on_change(member, old_state, new_state)

    # Time

    def tick(self, now: float) -> list[Message]:
        """Advance the timers, and return the messages to send. Call it about ten times a second."""
        messages = self._expire_indirect_pings(now)
        self.view.expire_suspicions(now)

        if self._probe is not None and self._needs_helpers(now, self._probe):
            messages += self._ask_helpers(self._probe)
        if now >= self._next_probe_at:
            self._finish_probe(now)
            messages += self._begin_probe(now)
        if self.view.broadcasts and now >= self._next_spread_at:
            messages += self._spread_updates(now)
        return messages

    def quiet_until(self, now: float) -> float:
        """Return a time before which `tick` does nothing, unless a message arrives or the members change."""
        has_news = bool(self.view.broadcasts and self.records)
        awaits_ack = self._probe is not None and not self._probe.answered
        if has_news or awaits_ack or self._indirect_pings or self.view.has_suspicions:
            return now
        return self._next_probe_at

    def _spread_updates(self, now: float) -> list[Message]:
        self._next_spread_at = now + self.config.spread_interval
        messages = []
        for member in self._choose(self.config.spread_members, self.view.is_reachable):
            if self.view.broadcasts:  # the previous message may have used up the updates
                messages.append(self.view.build_message(member, Kind.NEWS))
        return messages

    def _begin_probe(self, now: float) -> list[Message]:
        self._next_probe_at = now + self.config.probe_interval * (1 + self.view.health_score)
        if not self.records:
            self._probe = None
            return []
        self._probe = _Probe(self._next_probe_target(), self._next_ping_number(), now)
        return [self.view.build_message(self._probe.member, Kind.PING, self._probe.number)]

    def _next_probe_target(self) -> int:
        """Return the next member of this round, or begin a new round in random order."""
        while self._probe_order:
            member = self._probe_order.pop()
            if member in self.records:  # it may have been removed during the round
                return member
        self._probe_order = self._choose(len(self.records))
        return self._probe_order.pop()

    def _needs_helpers(self, now: float, probe: _Probe) -> bool:
        if probe.answered or probe.helpers_asked:
            return False
        if now < probe.began + self.config.probe_timeout * (1 + self.view.health_score):
            return False
        # A dead member needs no indirect pings, because it announces its own return.
        return probe.member in self.records and self.view.is_reachable(probe.member)

    def _ask_helpers(self, probe: _Probe) -> list[Message]:
        count = self.config.helpers_among(self.view.cluster_size)
        helpers = self._choose(count, lambda member: member != probe.member and self.view.is_reachable(member))
        probe.helpers_asked = len(helpers)
        return [self.view.build_message(helper, Kind.ASK, probe.number, probe.member) for helper in helpers]

    def _finish_probe(self, now: float) -> None:
        """Evaluate the last probe, whose interval has ended."""
        probe = self._probe
        if probe is None:
            return
        record = self.records.get(probe.member)
        if record is None:
            return
        if probe.answered:
            self.view.change_health_score(-1)
        elif record.state is not State.DEAD:
            # A helper sends a NACK if its own ping gets no ack. So a helper that has sent nothing seems unreachable
            # too, which suggests that the fault is this member's. The score rises by one for each such helper, or by
            # one if no helper was asked.
            penalty = probe.helpers_asked - probe.nacks if probe.helpers_asked else 1
            self.view.change_health_score(penalty)
            self.view.merge(now, Update(probe.member, State.SUSPECT, record.incarnation, self.member_id))

    def _expire_indirect_pings(self, now: float) -> list[Message]:
        expired = [number for number, indirect in self._indirect_pings.items() if now >= indirect.deadline]
        messages = []
        for number in expired:
            messages += self._finish_indirect_ping(number, Kind.NACK)
        return messages

    def _finish_indirect_ping(self, number: int, outcome: Kind) -> list[Message]:
        """Report the outcome to the requester, unless the requester has left the cluster."""
        indirect = self._indirect_pings.pop(number)
        if indirect.requester not in self.records:
            return []
        return [self.view.build_message(indirect.requester, outcome, indirect.number)]

    # Messages

    def receive(self, now: float, message: Message) -> list[Message]:
        sender = message.sender
        if sender not in self.records or message.to != self.member_id:
            return []

        self.view.merge(now, Update(sender, State.ALIVE, message.incarnation, sender))
        for update in message.updates:
            self.view.merge(now, update)

        kind = message.kind
        number = message.number
        probe = self._probe
        if kind is Kind.PING:
            return [self.view.build_message(sender, Kind.ACK, number)]
        if kind is Kind.ASK:
            return self._ping_as_helper(now, message)
        if kind is Kind.ACK and number in self._indirect_pings:
            return self._finish_indirect_ping(number, Kind.ACK)
        if probe is not None and number == probe.number:
            if kind is Kind.ACK:
                probe.answered = True
            elif kind is Kind.NACK:
                probe.nacks += 1
        return []

    def _ping_as_helper(self, now: float, message: Message) -> list[Message]:
        """Act as a helper: ping the member that an ASK names."""
        if message.about not in self.records:
            return [self.view.build_message(message.sender, Kind.NACK, message.number)]
        number = self._next_ping_number()
        deadline = now + _HELPER_TIMEOUT_SHARE * self.config.probe_timeout
        self._indirect_pings[number] = _IndirectPing(message.sender, message.number, deadline)
        return [self.view.build_message(message.about, Kind.PING, number)]

    # Random choices

    def _choose(self, count: int, is_eligible: Callable[[int], bool] = lambda _: True) -> list[int]:
        """Return up to `count` distinct random members that satisfy `is_eligible`."""
        chosen: list[int] = []
        candidates = self._others
        # A Fisher-Yates shuffle that stops as soon as it has enough members.
        for position in range(len(candidates)):
            if len(chosen) == count:
                break
            other = position + self._random_below(len(candidates) - position)
            candidates[position], candidates[other] = candidates[other], candidates[position]
            if is_eligible(candidates[position]):
                chosen.append(candidates[position])
        return chosen

    def _next_ping_number(self) -> int:
        self._last_ping_number += 1
        return self._last_ping_number
