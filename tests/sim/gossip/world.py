"""The simulated world of the gossip tests: the state machines of all members, a clock, and a network with faults."""

from collections import Counter
from collections.abc import Callable

from kvstore.gossip.config import Config
from kvstore.gossip.gossip import Gossip
from kvstore.gossip.messages import Kind, Message, State, Update
from tests.sim.raft.clock import MILLISECOND, SECOND, SimClock
from tests.sim.raft.rng import SimRng

TICK = 100 * MILLISECOND
LATENCY = (MILLISECOND // 2, 5 * MILLISECOND)
BOOT = 1 << 32  # each boot of a member gets its own range of this many incarnation numbers


class World:
    def __init__(self, seed: int, size: int, config: Config | None = None, loss: float = 0.0) -> None:
        self.clock = SimClock()
        self.rng = SimRng(seed, "world")
        self.chance = SimRng(seed, "members")
        self.config = config
        self.loss = loss
        self.cut: set[tuple[int, int]] = set()  # (sender, receiver) pairs whose messages are dropped
        self.away: dict[int, int] = {}  # by member: the time until which it is paused
        self.members = list(range(1, size + 1))
        self.boots: Counter[int] = Counter()
        self.up: dict[int, Gossip] = {}
        self.sent = 0
        self.suspicions = 0
        self.on_death: Callable[[int, int], None] = lambda witness, member: None
        for member in self.members:
            self.start(member)

    def settle(self) -> None:
        """Tell every member directly that all others are alive, which saves probing each of them."""
        updates = tuple([Update(one, State.ALIVE, BOOT, one) for one in self.members])
        for node in self.up.values():
            other = self.members[node.member_id == self.members[0]]
            node.receive(self.now, Message(node.member_id, other, BOOT, Kind.NEWS, updates=updates))

    @property
    def now(self) -> float:
        return self.clock.now / SECOND

    def start(self, member: int) -> None:
        self.boots[member] += 1
        node = Gossip(member, self.boots[member] * BOOT, self.chance.below, self.now, self.config)
        node.set_members(self.members)
        node.on_change = lambda other, before, state: self._changed(member, other, state)
        self.up[member] = node
        self.clock.after(self.rng.below(TICK), self._tick, node)

    def crash(self, member: int) -> None:
        del self.up[member]

    def remove(self, member: int) -> None:
        """Remove a member from the cluster. Its process may keep running."""
        self.members.remove(member)
        for node in self.up.values():
            if node.member_id != member:
                node.set_members(self.members)

    def run(self, seconds: float) -> None:
        self.clock.run(self.clock.now + round(seconds * SECOND))

    def thought_dead(self, member: int) -> list[int]:
        """Return the running members that consider this member dead."""
        return [
            node.member_id
            for node in self.up.values()
            if member in node.records and node.records[member].state is State.DEAD and node.member_id in self.members
        ]

    def _changed(self, witness: int, member: int, state: State) -> None:
        if state is State.DEAD:
            self.on_death(witness, member)
        elif state is State.SUSPECT:
            self.suspicions += 1

    def _tick(self, node: Gossip) -> None:
        if self.up.get(node.member_id) is not node:
            return
        until = self.away.get(node.member_id, 0)
        if until > self.clock.now:
            self.clock.at(until, self._tick, node)
            return
        if self.now >= node.quiet_until(self.now):
            self._send(node.tick(self.now))
        self.clock.after(TICK, self._tick, node)

    def _send(self, messages: list[Message]) -> None:
        for message in messages:
            self.sent += 1
            lost = (message.sender, message.to) in self.cut or self.rng.random() < self.loss
            if not lost:
                self.clock.after(self.rng.between(*LATENCY), self._deliver, message)

    def _deliver(self, message: Message) -> None:
        node = self.up.get(message.to)
        until = self.away.get(message.to, 0)
        if until > self.clock.now:
            self.clock.at(until, self._deliver, message)
        elif node is not None:
            self._send(node.receive(self.now, message))
