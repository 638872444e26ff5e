"""Runs the fitness rule of a node: exchanges vitals with the peers, and makes an unfit leader hand over.

It has a timer of its own, because it must go on while the driver waits for a save. But an idle node's timer never
fires: every other heartbeat, or the response to it, brings the poll forward and takes the vitals along.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, final

from raft.config import NodeConfig
from raft.core import quorum
from raft.core.raw_node import RawNode
from raft.fitness.meters import WINDOW_POLLS, LoadMeter, SliceCounter, Stopwatch
from raft.fitness.rule import POLLS_PER_PERIOD, Condition, Fitness, FitnessRule, Observation
from raft.messages import Heartbeat, HeartbeatResponse, Message, Vitals
from raft.runtime import Runtime
from raft.transport.base import Transport
from raft.types import NO_NODE, NodeId, Role, Term

logger = logging.getLogger("raft.fitness")

# The event loop waits for a save, unless saves are slow. A leader whose loop is overloaded would need several long
# iterations to get back to its heartbeats, so one hiccup, such as a period of CPU throttling, must not end the wait.
SLOW_SAVE_MS: Final = 25
BLOCKING_SECONDS: Final = 0.2
# If slowness comes with the leadership, a handover does not help. So a slow leader's wait is multiplied by BACKOFF for
# each of its recent handovers.
WAIT_POLLS: Final = 2 * POLLS_PER_PERIOD
BACKOFF: Final = 4
RECENT_POLLS: Final = 3600 * POLLS_PER_PERIOD
# The timer is late by this much, so that a heartbeat comes first. Polls that are out of step drift until they meet one.
SLACK_SECONDS: Final = 0.005


@final
class FitnessMonitor:
    def __init__(
        self, config: NodeConfig, runtime: Runtime, transport: Transport, transfer: Callable[[NodeId], None]
    ) -> None:
        """`transfer` asks the driver to transfer the leadership to a voter."""
        self.fitness = Fitness()  # as of the last poll
        self.listeners: list[Callable[[Fitness], None]] = []
        self.resigned_term: Term | None = None  # the last term in which this node has given up the leadership
        self.slices = SliceCounter()
        self.rule = FitnessRule(round(1000 * config.core.election_ticks * config.tick_seconds))
        self.saves = Stopwatch(runtime.clock)
        self.applies = Stopwatch(runtime.clock)
        # Late reports show lost packets and a starved process. Distance delays all reports alike, so it does not count.
        self._reports: dict[NodeId, Stopwatch] = {}
        self._load = LoadMeter(runtime.clock, runtime.cpu_clock, self.rule.poll_ms)
        self._clock = runtime.clock
        self._config = config
        self._core = config.core
        self._transport = transport
        self._transfer = transfer
        self._timer: asyncio.TimerHandle | None = None
        self._polls = 0
        self._may_poll_at = 0.0  # on the event loop's clock
        self._slow_saves = 0  # in a row
        self._handovers: list[int] = []  # the polls at which this node has recently handed over because it was slow

    def start(self, raw: RawNode) -> None:
        self._schedule(raw)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    @property
    def expects_slow_save(self) -> bool:
        is_running = self._timer is not None
        return is_running and self._slow_saves > 1

    def saved(self) -> None:
        is_slow = self.saves.stop() > SLOW_SAVE_MS
        self._slow_saves = self._slow_saves + 1 if is_slow else 0

    def may_be_only_busy(self, raw: RawNode) -> bool:
        """Return whether load may be all that delays the driver: this node hears a quorum, and no save is overdue."""
        if self._timer is None or self.saves.running_ms() >= self.rule.period_ms:
            return False
        heard = [member for member in raw.configuration.members() if self.rule.hears(member)]
        return quorum.reached(raw.configuration, dict.fromkeys([self._core.node_id, *heard], 1)) == 1

    def receive(self, sender: NodeId, vitals: Vitals) -> None:
        if sender not in self._reports:
            self._reports[sender] = Stopwatch(self._clock, expected_ms=self.rule.poll_ms)
        self._reports[sender].stop()
        self._reports[sender].start()
        self.rule.receive(sender, vitals)

    def current(self, raw: RawNode) -> Fitness:
        """Return the fitness now. A member that has caught up must not refuse clients until the next poll."""
        return self.fitness if self.fitness.makes_progress else self.rule.recheck(self._observe(raw))

    def with_vitals(self, raw: RawNode, messages: list[Message]) -> list[Message]:
        """Return the messages to send. If they end with a heartbeat or its response, a poll may add the vitals."""
        timer = self._timer
        if timer is None or not isinstance(messages[-1], (Heartbeat, HeartbeatResponse)):
            return messages
        if timer.cancelled() or asyncio.get_running_loop().time() < self._may_poll_at:
            return messages
        timer.cancel()
        return self._poll(raw) + messages

    def _on_timer(self, raw: RawNode) -> None:
        if vitals := self._poll(raw):
            self._transport.send(vitals)

    def _schedule(self, raw: RawNode) -> None:
        """The rule counts polls as time, so all early polls together may gain only half an interval."""
        loop = asyncio.get_running_loop()
        interval = self.rule.poll_ms / 1000
        self._may_poll_at = max(self._may_poll_at + interval, loop.time() + interval / 2)
        self._timer = loop.call_later(interval + SLACK_SECONDS, self._on_timer, raw)

    def _poll(self, raw: RawNode) -> list[Message]:
        """Schedule the next poll, reach a verdict, and return the vitals for the peers."""
        self._schedule(raw)
        self._polls += 1
        self._poll_meters()
        before = self.fitness
        self.fitness = self.rule.poll(self._observe(raw))
        if self.fitness.condition is not before.condition:
            self._log_change()
        if raw.role is Role.LEADER and self.fitness.successors and self._config.hand_over_if_unfit:
            self._hand_over(raw)
        for listener in self.listeners:
            asyncio.get_running_loop().call_soon(listener, self.fitness)  # not in the middle of the driver's turn
        return self._vitals(raw)

    def _poll_meters(self) -> None:
        excused_ms = self._load.poll()
        for stopwatch in (self.saves, self.applies, *self._reports.values()):
            stopwatch.poll(excused_ms)
        window_ms = WINDOW_POLLS * self.rule.poll_ms
        self._reports = {peer: reports for peer, reports in self._reports.items() if reports.running_ms() < window_ms}

    def _observe(self, raw: RawNode) -> Observation:
        # A learner never campaigns, so it remembers a leader that is long gone.
        hears_leader = raw.raft.election_elapsed < self._core.election_ticks
        # One punctual peer shows that this node is not why the reports of another are late. Since all of them
        # must agree, two late reports of each are evidence enough.
        delay_ms = min([reports.repeated_ms(repeats=2) for reports in self._reports.values()], default=0)
        owns_loop = not self._config.shares_event_loop
        return Observation(
            configuration=raw.configuration,
            leader_id=raw.leader_id if hears_leader else NO_NODE,
            applied=raw.applied_index,
            apply_slices=self.slices.count,
            save_ms=self.saves.repeated_ms(),
            apply_ms=self.applies.repeated_ms() if owns_loop else 0,
            saving_ms=self.saves.running_ms(),
            applying_ms=self.applies.running_ms(),
            delay_ms=delay_ms if owns_loop else 0,
        )

    def _log_change(self) -> None:
        fitness = self.fitness
        if fitness.condition is Condition.FIT:
            logger.info("member %x is fit again", self._core.node_id)
        else:
            logger.warning("member %x is %s", self._core.node_id, fitness.problem)

    def _vitals(self, raw: RawNode) -> list[Message]:
        is_fit = self.rule.has_contact and self.fitness.condition is Condition.FIT
        delay_ms = min([reports.longest_ms() for reports in self._reports.values()], default=0)
        save_ms = self.saves.longest_ms()
        apply_ms = self.applies.longest_ms()
        work_ms = max(self.saves.latest_ms(), self.applies.latest_ms())
        messages: list[Message] = []
        for peer in sorted(self._transport.connected()):
            vitals = Vitals(raw.applied_index, save_ms, apply_ms, is_fit, self.rule.hears(peer), delay_ms, work_ms)
            messages.append(HeartbeatResponse(peer, self._core.node_id, 0, vitals=vitals))
        return messages

    def _hand_over(self, raw: RawNode) -> None:
        if raw.term == self.resigned_term:
            return
        if self.fitness.condition is Condition.SLOW:
            if self._is_backing_off():
                return
            self._handovers.append(self._polls)
        progress = raw.status().progress
        successor = max(self.fitness.successors, key=lambda voter: progress[voter].match_index)
        logger.warning("member %x transfers leadership to %x: %s", self._core.node_id, successor, self.fitness.reason)
        self.resigned_term = raw.term
        self._transfer(successor)

    def _is_backing_off(self) -> bool:
        self._handovers = [poll for poll in self._handovers if self._polls - poll < RECENT_POLLS]
        if not self._handovers:
            return False
        wait: int = WAIT_POLLS * BACKOFF ** len(self._handovers)
        return self._polls < self._handovers[-1] + wait
