"""SimNetwork: delays, loses, repeats, reorders and holds messages.

    partition, one-way cut    messages on some links are lost
    clog                      messages wait until the link is clear, and then arrive together
    loss, duplicate           a single message is lost or arrives twice
    replay                    one of the last few hundred messages arrives once more
    fifo off                  each message has its own delay, so that it may overtake others
    hold                      messages to a node, or those of some types, wait until `release`

A message that is under way arrives even if its link is cut meanwhile, and however many terms have passed.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Final, TypeAlias, final

from raft.codec import decode_batch, encode_batch
from raft.messages import Message
from raft.types import NO_NODE, NodeId
from tests.sim.raft.clock import SimClock
from tests.sim.raft.options import Options

Link: TypeAlias = tuple[NodeId, NodeId]  # sender, to

_REMEMBERED: Final = 256  # how many old messages are kept for a replay


@final
class Hold:
    """Holds messages to a node, in order, instead of letting them arrive."""

    __slots__ = ("held", "kinds", "sender", "to")

    def __init__(self, to: NodeId, kinds: tuple[type, ...], sender: NodeId = NO_NODE) -> None:
        self.to = to
        self.sender = sender  # NO_NODE means all
        self.kinds = kinds  # the message types to hold; empty means all
        self.held: list[Message] = []

    def takes(self, message: Message) -> bool:
        is_on_link = message.to == self.to and self.sender in (NO_NODE, message.sender)
        return is_on_link and (not self.kinds or isinstance(message, self.kinds))


@final
class SimNetwork:
    def __init__(
        self, options: Options, clock: SimClock, injected: Counter[str], deliver: Callable[[Message], None]
    ) -> None:
        self.clogged: dict[Link, int] = {}  # the time until which each link holds its messages
        self.messages = 0  # the number of messages sent so far
        self._cuts: Counter[Link] = Counter()  # how many faults cut each link
        self._isolated: list[NodeId] = []
        self._holds: list[Hold] = []
        self._clock = clock
        self._injected = injected
        self._deliver = deliver
        self._rng = options.stream("network")
        self._encoded = options.encoded
        self._fifo = options.fifo
        self._delay = options.network_delay
        self._loss = options.message_faults.get("loss", 0.0)
        self._duplicate = options.message_faults.get("duplicate", 0.0)
        self._replay = options.message_faults.get("replay", 0.0)
        self._last: dict[Link, int] = {}  # when the last message of each link arrives
        self._old: deque[Message] = deque(maxlen=_REMEMBERED)

    def cut(self, links: list[Link]) -> None:
        self._cuts.update(links)

    def reconnect(self, links: list[Link]) -> None:
        self._cuts.subtract(links)

    def hold(self, to: NodeId, kinds: tuple[type, ...] = (), sender: NodeId = NO_NODE) -> Hold:
        """From now on, let messages to `to` wait for `release`."""
        hold = Hold(to, kinds, sender)
        self._holds.append(hold)
        return hold

    def release(self, hold: Hold) -> None:
        """Let all messages arrive now, in the order in which they were sent."""
        if hold in self._holds:
            self._holds.remove(hold)
            for message in hold.held:
                self._clock.after(0, self._deliver, message)

    def release_newest(self, hold: Hold) -> None:
        """Let the last message overtake the others."""
        if hold.held:
            self._clock.after(0, self._deliver, hold.held.pop())

    def calm(self, isolated: list[NodeId]) -> None:
        """End all faults, except that no message leaves or reaches the nodes in `isolated`."""
        self._loss = self._duplicate = self._replay = 0.0
        self._fifo = True
        self._cuts.clear()
        self.clogged.clear()
        for hold in list(self._holds):
            self.release(hold)
        self._isolated = isolated

    def is_cut(self, link: Link) -> bool:
        return self._cuts.get(link, 0) > 0 or (
            bool(self._isolated) and (link[0] in self._isolated or link[1] in self._isolated)
        )

    def time_for(self, link: Link) -> int:
        """Return the transit time on a link for data that is not a message, such as a chunk of a snapshot."""
        clear = self.clogged.get(link, 0) - self._clock.now if self.clogged else 0
        return max(clear, 0) + (self._delay >> 1) + int(self._rng.random() * self._delay)

    def breaks(self) -> bool:
        """Decide at random whether a stream breaks now. Streams retransmit, so this is rarer than message loss."""
        return bool(self._loss) and self._rng.random() < self._loss / 4

    def send(self, messages: list[Message]) -> None:
        if self._encoded:
            messages = decode_batch(encode_batch(messages))
        rng = self._rng
        for message in messages:
            self.messages += 1
            link = (message.sender, message.to)
            if self._cuts.get(link, 0) > 0 or (self._isolated and self.is_cut(link)):
                self._injected["cut off"] += 1
                continue
            if self._loss and rng.random() < self._loss:
                self._injected["loss"] += 1
                continue
            self._arrive(message, link)
            if self._duplicate and rng.random() < self._duplicate:
                self._injected["duplicate"] += 1
                self._arrive(message, link)
            if self._replay:
                self._old.append(message)
                if rng.random() < self._replay:
                    self._injected["replay"] += 1
                    self._clock.after(rng.exponential(self._delay), self._deliver, rng.choice(self._old))

    def _arrive(self, message: Message, link: Link) -> None:
        clock = self._clock
        delay = self._delay
        for hold in self._holds:
            if hold.takes(message):
                self._injected["held back"] += 1
                hold.held.append(message)
                return
        time = clock.now + (delay >> 1) + int(self._rng.random() * delay)
        if not self._fifo and self._rng.random() < 0.1:
            time += self._rng.exponential(8 * delay)
        if self.clogged:
            time = max(time, self.clogged.get(link, 0))
        if self._fifo:
            time = max(time, self._last.get(link, 0))
            self._last[link] = time
        clock.at(time, self._deliver, message)
