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
from typing import final

from kvstore.gossip.config import Config
from kvstore.gossip.dissemination import Broadcasts
from kvstore.gossip.messages import Kind, Message, State, Update


@dataclass(slots=True)
class Record:
    """What this member knows about another member."""

    since: float  # time at which the member was last declared dead or came back to life
    state: State = State.ALIVE  # a member counts as alive until it is suspected
    incarnation: int = 0  # 0 until an update about the member has arrived


@dataclass(slots=True)
class _Suspicion:
    began: float
    ends: float  # time at which the suspect is declared dead; each new accuser makes it earlier
    accusers: set[int]  # the members that have reported this suspicion


@dataclass(slots=True)
class _Probe:
    member: int
    number: int
    began: float
    answered: bool = False
    helpers: int = 0  # how many members were asked for an indirect ping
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
        self, own: int, incarnation: int, below: Callable[[int], int], now: float, config: Config | None = None
    ) -> None:
        """Create the state machine of the member `own`.

        `incarnation` must be higher than any that this member has had. `below(n)` returns a random number in [0, n).
        """
        self.own = own
        self.incarnation = incarnation
        self.config = Config() if config is None else config
        self.health_score = 0  # Lifeguard's local health score, from 0 (healthy) to config.health_max
        self.records: dict[int, Record] = {}
        # Called with a member, its old state and its new state.
        self.on_change: Callable[[int, State, State], None] | None = None
        self._random_below = below
        self._broadcasts = Broadcasts()
        self._broadcasts.add(Update(own, State.ALIVE, incarnation, own))
        self._others: list[int] = []  # the other members; `_choose` shuffles this list
        self._probe_order: list[int] = []  # the members still to probe in this round; the last one is next
        self._suspicions: dict[int, _Suspicion] = {}  # by member
        self._probe: _Probe | None = None
        self._indirect_pings: dict[int, _IndirectPing] = {}  # keyed by the number of the ping that this member sent
        self._number = 0  # the number of the last ping that this member has sent
        # The first probe is delayed at random, so that members that start together do not probe at the same time.
        self._next_probe_at = now + self.config.probe_interval * below(1000) / 1000
        self._next_spread_at = now

    def set_members(self, now: float, members: Iterable[int]) -> None:
        """Set the members of the cluster. Messages from any other sender are ignored."""
        others = set(members) - {self.own}
        for member in self.records.keys() - others:
            del self.records[member]
            self._suspicions.pop(member, None)
            self._broadcasts.drop(member)
        for member in sorted(others - self.records.keys()):
            self.records[member] = Record(now)
            position = self._random_below(len(self._probe_order) + 1)
            self._probe_order.insert(position, member)
        self._others = sorted(others)

    @property
    def _cluster_size(self) -> int:
        return len(self.records) + 1  # this member has no record of itself

    # Time

    def tick(self, now: float) -> list[Message]:
        """Advance the timers, and return the messages to send. Call it about ten times a second."""
        messages = self._expire_indirect_pings(now) if self._indirect_pings else []
        if self._suspicions:
            self._expire_suspicions(now)

        probe = self._probe
        if probe is not None and not probe.answered and not probe.helpers:
            self._ask_helpers(now, probe, messages)
        if now >= self._next_probe_at:
            self._finish_probe(now)
            self._begin_probe(now, messages)

        if self._broadcasts and now >= self._next_spread_at:
            self._next_spread_at = now + self.config.spread_interval
            for member in self._choose(self.config.spread_members, self._is_reachable):
                if self._broadcasts:  # the previous message may have used up the updates
                    messages.append(self._build_message(member, Kind.NEWS))
        return messages

    def _begin_probe(self, now: float, messages: list[Message]) -> None:
        self._next_probe_at = now + self.config.probe_interval * (1 + self.health_score)
        self._probe = None
        while self.records:
            if not self._probe_order:
                self._probe_order = self._choose(len(self.records), lambda member: True)
            member = self._probe_order.pop()
            if member in self.records:
                self._probe = _Probe(member, self._next_number(), now)
                messages.append(self._build_message(member, Kind.PING, self._probe.number))
                return

    def _ask_helpers(self, now: float, probe: _Probe, messages: list[Message]) -> None:
        """Ask other members to ping the probe's target, once the direct ping has timed out."""
        if now < probe.began + self.config.probe_timeout * (1 + self.health_score):
            return
        if probe.member not in self.records or self.records[probe.member].state is State.DEAD:
            return  # skip indirect pings: a dead member announces its own return

        count = self.config.helpers_among(self._cluster_size)
        helpers = self._choose(count, lambda member: member != probe.member and self._is_reachable(member))
        probe.helpers = len(helpers)
        messages += [self._build_message(helper, Kind.ASK, probe.number, probe.member) for helper in helpers]

    def _finish_probe(self, now: float) -> None:
        """Evaluate the last probe, whose interval has ended."""
        probe = self._probe
        if probe is None:
            return
        record = self.records.get(probe.member)
        if record is None:
            return
        if probe.answered:
            self._change_health_score(-1)
        elif record.state is not State.DEAD:
            # A helper sends a NACK if its own ping gets no ack. So a helper that has sent nothing seems unreachable
            # too, which suggests that the fault is this member's. The score rises by one for each such helper, or by
            # one if no helper was asked.
            penalty = probe.helpers - probe.nacks if probe.helpers else 1
            self._change_health_score(penalty)
            self._merge(now, Update(probe.member, State.SUSPECT, record.incarnation, self.own))

    def _change_health_score(self, change: int) -> None:
        self.health_score = min(max(self.health_score + change, 0), self.config.health_max)

    def _expire_suspicions(self, now: float) -> None:
        expired = [member for member, suspicion in self._suspicions.items() if now >= suspicion.ends]
        for member in expired:
            self._merge(now, Update(member, State.DEAD, self.records[member].incarnation, self.own))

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
        return [self._build_message(indirect.requester, outcome, indirect.number)]

    # Messages

    def receive(self, now: float, message: Message) -> list[Message]:
        sender = message.sender
        if sender not in self.records or message.to != self.own:
            return []

        self._merge(now, Update(sender, State.ALIVE, message.incarnation, sender))
        for update in message.updates:
            self._merge(now, update)

        kind = message.kind
        number = message.number
        probe = self._probe
        if kind is Kind.PING:
            return [self._build_message(sender, Kind.ACK, number)]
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
            return [self._build_message(message.sender, Kind.NACK, message.number)]
        number = self._next_number()
        # The timeout is short, so that the NACK reaches the requester before the requester's probe ends.
        deadline = now + 0.6 * self.config.probe_timeout
        self._indirect_pings[number] = _IndirectPing(message.sender, message.number, deadline)
        return [self._build_message(message.about, Kind.PING, number)]

    def _build_message(self, to: int, kind: Kind, number: int = 0, about: int = 0) -> Message:
        """Build a message, and piggyback pending updates on it, which counts as one transmission of each.

        `number` identifies the ping, if any. `about` is the member that an ASK wants pinged.
        """
        updates = self._broadcasts.take(self.config.updates_max, self.config.spread_times(self._cluster_size))
        record = self.records[to]
        if record.state is not State.ALIVE:  # the recipient must learn of the suspicion, so that it can refute it
            updates.append(Update(to, record.state, record.incarnation, self.own))
        return Message(to, self.own, self.incarnation, kind, number, about, tuple(updates))

    # Updates

    def _merge(self, now: float, update: Update) -> None:
        """Apply an update if it is newer than what this member knows, and pass it on."""
        member, state, incarnation, by = update
        if member == self.own:
            if state is not State.ALIVE and incarnation >= self.incarnation:  # refute it with a new incarnation
                self.incarnation = incarnation + 1
                self._change_health_score(1)
                self._broadcasts.add(Update(self.own, State.ALIVE, self.incarnation, self.own))
            return

        record = self.records.get(member)
        if record is None or incarnation < record.incarnation:
            return
        # Within one incarnation, an update counts only if its state is worse: ALIVE < SUSPECT < DEAD.
        if incarnation == record.incarnation and state <= record.state:
            if state is State.SUSPECT and record.state is State.SUSPECT:
                self._confirm_suspicion(update)
            return

        old_state = record.state
        is_first_update = not record.incarnation
        record.state = state
        record.incarnation = incarnation
        self._suspicions.pop(member, None)
        if state is State.SUSPECT:
            self._suspicions[member] = _Suspicion(now, now + self._suspicion_seconds(confirmed=0), {by})
        is_dead = state is State.DEAD
        was_dead = old_state is State.DEAD
        if is_dead != was_dead:
            record.since = now

        # If the first update about a member changes no state, do not forward it. It is new to us only because we have
        # just started, and the other members already have it.
        if state is not old_state or not is_first_update:
            self._broadcasts.add(update)
        if state is not old_state and self.on_change is not None:
            self.on_change(member, old_state, state)

    def _confirm_suspicion(self, update: Update) -> None:
        """If the update comes from a new accuser, shorten the suspicion and broadcast the update."""
        suspicion = self._suspicions[update.member]
        accusers = suspicion.accusers
        if update.by not in accusers and len(accusers) <= self.config.confirmations:
            accusers.add(update.by)
            suspicion.ends = suspicion.began + self._suspicion_seconds(len(accusers) - 1)
            self._broadcasts.add(update)

    def _suspicion_seconds(self, confirmed: int) -> float:
        return self.config.suspicion_seconds(self._cluster_size, confirmed)

    # Random choices

    def _is_reachable(self, member: int) -> bool:
        return self.records[member].state is not State.DEAD

    def _choose(self, count: int, is_eligible: Callable[[int], bool]) -> list[int]:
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

    def _next_number(self) -> int:
        self._number += 1
        return self._number
