"""Runs the fitness rule of a node: exchanges vitals with the peers, and makes an unfit leader hand over.

It has a timer of its own, because it must go on while the driver waits for a save.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final, final

from raft.config import NodeConfig
from raft.core import quorum
from raft.core.raw_node import RawNode
from raft.fitness.delays import DelayMeter
from raft.fitness.meters import SliceCounter, Stopwatch
from raft.fitness.rule import POLLS_PER_PERIOD, STALLED_PERIODS, Condition, Fitness, FitnessRule, Observation
from raft.messages import HeartbeatResponse, Message, Vitals
from raft.runtime import Runtime
from raft.transport.base import Transport
from raft.types import NO_NODE, NodeId, Role

logger = logging.getLogger("raft.fitness")

# The event loop waits for a save, unless saves are slow. A leader whose loop is overloaded would need several long
# iterations to get back to its heartbeats, so one hiccup, such as a period of CPU throttling, must not end the wait.
SLOW_SAVE_MS: Final = 25
BLOCKING_SECONDS: Final = 0.2
MEMORY_PERIODS: Final = 30  # measurements expire, or a member of an idle cluster would stay slow after its repair
RETRY_POLLS: Final = 2 * POLLS_PER_PERIOD  # the least time between two handovers; a transfer gives up after a period
# If slowness comes with the leadership, a handover does not help. So a slow leader's wait is multiplied by BACKOFF for
# each of its recent handovers.
BACKOFF: Final = 4
RECENT_POLLS: Final = 3600 * POLLS_PER_PERIOD


@final
class FitnessMonitor:
    def __init__(
        self, config: NodeConfig, runtime: Runtime, transport: Transport, transfer: Callable[[NodeId], None]
    ) -> None:
        """`transfer` asks the driver to transfer the leadership to a voter."""
        self.fitness = Fitness()  # as of the last poll
        self.listeners: list[Callable[[Fitness], None]] = []
        self.slices = SliceCounter()
        self.rule = FitnessRule(round(1000 * config.core.election_ticks * config.tick_seconds))
        self.saves = Stopwatch(runtime.clock, MEMORY_PERIODS * self.rule.period_ms)
        self.applies = Stopwatch(runtime.clock, MEMORY_PERIODS * self.rule.period_ms)
        self.delays = DelayMeter(runtime.clock, runtime.cpu_clock, self.rule.poll_ms)
        self._core = config.core
        self._transport = transport
        self._transfer = transfer
        self._timer: asyncio.TimerHandle | None = None
        self._polls = 0
        self._has_slow_disk = False  # as of the last poll
        self._delay_ms = 0  # as of the last poll
        self._handovers: list[int] = []  # the polls at which this node has recently handed over because it was slow
        self._handover_term = 0  # the term of the last of those; further attempts in it do not count
        self._attempted_at = -RETRY_POLLS  # the poll of the last attempt, for whatever reason
        # The longest duration in each of the last polls
        self._save_ms: deque[int] = deque(maxlen=STALLED_PERIODS * POLLS_PER_PERIOD)
        self._apply_ms: deque[int] = deque(maxlen=STALLED_PERIODS * POLLS_PER_PERIOD)

    def start(self, raw: RawNode) -> None:
        self._timer = asyncio.get_running_loop().call_later(self.rule.poll_ms / 1000, self._poll, raw)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    @property
    def expects_slow_save(self) -> bool:
        is_running = self._timer is not None
        return is_running and (self._has_slow_disk or self.saves.last_ns > BLOCKING_SECONDS * 1e9)

    def may_be_only_busy(self, raw: RawNode) -> bool:
        """Return whether load may be all that delays the driver: this node hears a quorum, and no save is overdue."""
        if self._timer is None or self.saves.running_ms() >= self.rule.period_ms:
            return False
        heard = [member for member in raw.configuration.members() if self.rule.hears(member)]
        return quorum.reached(raw.configuration, dict.fromkeys([self._core.node_id, *heard], 1)) == 1

    def receive(self, sender: NodeId, vitals: Vitals) -> None:
        self.delays.arrived(sender)
        self.rule.receive(sender, vitals)

    def current(self, raw: RawNode) -> Fitness:
        """Return the fitness now. A member that has caught up must not refuse clients until the next poll."""
        return self.fitness if self.fitness.makes_progress else self.rule.recheck(self._observe(raw))

    def _poll(self, raw: RawNode) -> None:
        self.start(raw)
        self._polls += 1
        self.delays.polled()
        self.saves.excused_ms = self.applies.excused_ms = self.delays.excused_ms()
        self._delay_ms = self.delays.repeated_ms()
        before = self.fitness
        observation = self._observe(raw)
        self._has_slow_disk = self.saves.repeated_ms(counts_excused=True) > SLOW_SAVE_MS
        self.fitness = self.rule.poll(observation)
        if self.fitness.condition is not before.condition:
            self._log_change()
        self._send_vitals(raw)
        if raw.role is Role.LEADER and self.fitness.successors:
            self._hand_over(raw)
        for listener in self.listeners:
            listener(self.fitness)

    def _observe(self, raw: RawNode) -> Observation:
        # A learner never campaigns, so it remembers a leader that is long gone.
        hears_leader = raw.raft.election_elapsed < self._core.election_ticks
        return Observation(
            configuration=raw.configuration,
            leader_id=raw.leader_id if hears_leader else NO_NODE,
            applied=raw.applied_index,
            apply_slices=self.slices.count,
            save_ms=self.saves.repeated_ms(),
            apply_ms=self.applies.repeated_ms(),
            saving_ms=self.saves.running_ms(),
            applying_ms=self.applies.running_ms(),
            delay_ms=self._delay_ms,
        )

    def _log_change(self) -> None:
        fitness = self.fitness
        if fitness.condition is Condition.FIT:
            logger.info("member %x is fit again", self._core.node_id)
        else:
            logger.warning("member %x is %s", self._core.node_id, fitness.problem)

    def _send_vitals(self, raw: RawNode) -> None:
        self._save_ms.append(self.saves.take_longest_ms())
        self._apply_ms.append(self.applies.take_longest_ms())
        is_fit = self.rule.has_contact and self.fitness.condition is Condition.FIT
        own = Vitals(
            raw.applied_index, max(self._save_ms), max(self._apply_ms), is_fit, False, self.delays.longest_ms()
        )
        messages: list[Message] = []
        for peer in sorted(self._transport.connected()):
            vitals = own._replace(hears_receiver=self.rule.hears(peer))
            messages.append(HeartbeatResponse(peer, self._core.node_id, 0, vitals=vitals))
        if messages:
            self._transport.send(messages)

    def _hand_over(self, raw: RawNode) -> None:
        if raw.raft.transfer_target != NO_NODE or self._polls < self._attempted_at + RETRY_POLLS:
            return
        if self.saves.running_ms() >= self.rule.period_ms:
            return  # the driver is waiting for the disk and sends no heartbeats, so the others elect a leader anyway
        if self.fitness.condition is Condition.SLOW:
            if self._is_backing_off():
                return
            if raw.term == self._handover_term:
                del self._handovers[-1:]
            self._handovers.append(self._polls)
            self._handover_term = raw.term
        progress = raw.status().progress
        successor = max(self.fitness.successors, key=lambda voter: progress[voter].match_index)
        logger.warning("member %x transfers leadership to %x: %s", self._core.node_id, successor, self.fitness.reason)
        self._attempted_at = self._polls
        self._transfer(successor)

    def _is_backing_off(self) -> bool:
        self._handovers = [poll for poll in self._handovers if self._polls - poll < RECENT_POLLS]
        if not self._handovers:
            return False
        wait: int = RETRY_POLLS * BACKOFF ** len(self._handovers)
        return self._polls < self._handovers[-1] + wait
