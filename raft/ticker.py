"""The logical clock of a node: turns real time into ticks of the core.

While the disk or the event loop is stalled, no heartbeats are sent, so a leader loses its followers, as it should.
After a stall:

- A follower first handles the messages that have been waiting, and then counts the whole stall as one tick. Its
  leader may have sent heartbeats all the time, and they may still be in a socket buffer.
- A leader that was stalled for an election timeout or longer replays that time as ticks before it reads any message,
  so that CheckQuorum fails and the leader steps down. Its followers may have elected another leader, and
  acknowledgements from before the stall must not count as a current quorum.

An overloaded member is not stalled. Its driver needs several iterations of the event loop for one turn, and together
they may outlast the election timeout. So with `check_fitness`, the timer stands in for a late driver and sends signs of
life. It does so only for a few iterations, while the member hears a quorum and no save is overdue. With
`check_fitness`, a leader also steps down only after two election timeouts, since its followers may wait for that long.

Ticks have a jitter, so that two members do not always campaign at the same moment. With `check_fitness`, a cluster that
has a leader keeps in step instead: the leader ticks regularly, so that its heartbeats can carry the vitals, and a
follower ticks at a heartbeat, which wakes it anyway.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from raft.config import NodeConfig
from raft.core import quorum
from raft.core.raw_node import RawNode
from raft.messages import Heartbeat, HeartbeatResponse, Message
from raft.runtime import Runtime
from raft.transport.base import Transport
from raft.types import NO_NODE, Role

STAND_IN_ITERATIONS: Final = 7
TIMER_SLACK_SECONDS: Final = 0.001  # uvloop rounds its timers to milliseconds, so they may fire early


@final
class Ticker:
    def __init__(
        self,
        config: NodeConfig,
        runtime: Runtime,
        transport: Transport,
        wake: Callable[[], None],
        may_stand_in: Callable[[RawNode], bool],
    ) -> None:
        """`wake` is called when a tick is due."""
        self.count = 0  # ticks so far
        self.interval_ns = int(config.tick_seconds * 1_000_000_000)
        self.due_ns = 0  # the time of the next tick
        self.late_heartbeats = 0  # heartbeats that this node sent as leader after more than two intervals
        self._keeps_in_step = config.check_fitness and not config.core.lease_reads
        self._ticked_at_ns = 0
        self._is_at_heartbeat = False  # whether a heartbeat has brought the due tick forward
        self._defers_until = 0
        self._may_stand_in = may_stand_in
        self._stall_ticks = config.core.election_ticks * (2 if config.check_fitness else 1)
        self._late_iterations = 0  # how often the timer has found the next tick to be due
        self._stood_in_at_ns: int | None = None  # since the last tick
        self._core = config.core
        self._interval_seconds = config.tick_seconds
        self._fast_forward = config.initial_election_tick_advance
        self._runtime = runtime
        self._transport = transport
        self._wake = wake
        self._timer: asyncio.TimerHandle | None = None

    def start(self, raw: RawNode) -> None:
        self.due_ns = self._runtime.clock() + self.interval_ns
        self._set_timer(raw, self._interval_seconds)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def heard_heartbeat(self) -> None:
        """Make the next tick due now, if the jitter could have made it so."""
        now = self._runtime.clock()
        if self._keeps_in_step and self._ticked_at_ns + self.interval_ns * 3 // 4 <= now < self.due_ns:
            self.due_ns = now
            self._is_at_heartbeat = True

    def lost_leader(self, raw: RawNode) -> None:
        """Tick at a random moment within an interval, instead of waiting for a heartbeat as the other followers do."""
        now = self._runtime.clock()
        if self._keeps_in_step and now < self.due_ns:
            self.due_ns = now + self._runtime.rng.below(self.interval_ns)
            self._move_timer(raw, now)

    def tick(self, raw: RawNode, passed: int) -> None:
        """Tick the core once, even if `passed` intervals have elapsed during a stall."""
        self.due_ns += passed * self.interval_ns + self._jitter_ns(raw)
        self._is_at_heartbeat = False
        self._ticked_at_ns = self._runtime.clock()
        self._move_timer(raw, self._ticked_at_ns)
        self.count += 1
        self._late_iterations = 0
        self._stood_in_at_ns = None
        if passed > 2 * self._core.heartbeat_ticks and raw.role is Role.LEADER:
            self.late_heartbeats += 1
        is_deferring = self.count <= self._defers_until and raw.leader_id == NO_NODE
        if not is_deferring:
            raw.tick(passed)
        if self._fast_forward:
            self._fast_forward = not self._advance_election(raw)

    def defer_campaign(self, raw: RawNode) -> None:
        """Let the others campaign first if they are a quorum, after this node has failed as their leader.

        It has the longest log, so with a bad network it would get their votes and waste an election.
        """
        if quorum.reached(raw.configuration, dict.fromkeys(self._transport.connected(), 1)) == 1:
            self._defers_until = self.count + 2 * self._core.election_ticks

    def replay_stall(self, raw: RawNode) -> None:
        """Tick a stalled leader for two election timeouts, so that its quorum check fails and it steps down."""
        if self._silent_ticks() < self._stall_ticks:
            return
        for _ in range(2 * self._core.election_ticks):
            if raw.role is not Role.LEADER:
                return
            raw.tick(0)

    def _advance_election(self, raw: RawNode) -> bool:
        """Shorten the first election timeout to about one heartbeat interval. Return False if it is too early for that.

        As in etcd, this waits until a quorum is reachable, because an earlier campaign could not succeed. A single
        voter does not wait at all.
        """
        core = self._core
        reached = self._transport.connected()
        if raw.leader_id != NO_NODE or raw.role is not Role.FOLLOWER:
            return True
        others = [voter for voter in raw.configuration.voters if voter != core.node_id]
        if sum([other in reached for other in others]) < (len(others) + 1) // 2:
            return False
        ticks = core.election_ticks - 1 - core.heartbeat_ticks if others else 2 * core.election_ticks
        while ticks > 0 and raw.role is Role.FOLLOWER:
            raw.tick(0)
            ticks -= 1
        return True

    def _jitter_ns(self, raw: RawNode) -> int:
        if self._is_at_heartbeat:
            return self.interval_ns // 4  # the most, so that the next heartbeat comes first
        if self._core.lease_reads or (self._keeps_in_step and raw.role is Role.LEADER):
            return 0
        return self._runtime.rng.below(self.interval_ns // 2) - self.interval_ns // 4

    def _move_timer(self, raw: RawNode, now_ns: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._set_timer(raw, (self.due_ns - now_ns) / 1_000_000_000)

    def _set_timer(self, raw: RawNode, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds + TIMER_SLACK_SECONDS, self._on_timer, raw)

    def _on_timer(self, raw: RawNode) -> None:
        left = (self.due_ns - self._runtime.clock()) / 1_000_000_000
        if left > 0:
            self._set_timer(raw, left)
            return
        self._set_timer(raw, self._interval_seconds / 4)  # in case the driver is late; its tick moves the timer
        self._stand_in(raw)
        self._wake()

    def _stand_in(self, raw: RawNode) -> None:
        self._late_iterations += 1
        if self._late_iterations > STAND_IN_ITERATIONS:
            return
        is_late = self._core.heartbeat_ticks < self._silent_ticks() < self._stall_ticks
        if is_late and self._may_stand_in(raw):
            self._stood_in_at_ns = self._runtime.clock()
            self._transport.send(self._signs_of_life(raw))

    def _signs_of_life(self, raw: RawNode) -> list[Message]:
        """Return messages that keep the leader in office. They commit no entry, and confirm no read."""
        own_id = self._core.node_id
        if raw.role is Role.LEADER:
            peers = [peer for peer in raw.raft.progress if peer != own_id]
            return [Heartbeat(peer, own_id, raw.term, commit=0, quiet=True) for peer in peers]
        if raw.leader_id != NO_NODE:
            return [HeartbeatResponse(raw.leader_id, own_id, raw.term)]
        return []

    def _silent_ticks(self) -> int:
        """Return the number of intervals since the driver has last ticked, or the timer has stood in for it."""
        since_ns = self.due_ns - self.interval_ns if self._stood_in_at_ns is None else self._stood_in_at_ns
        return (self._runtime.clock() - since_ns) // self.interval_ns
