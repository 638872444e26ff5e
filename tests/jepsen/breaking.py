"""The fault schedule of a run: rounds of one fault, or of two compatible faults at once."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from tests.jepsen.faults import NEMESES, Fault, System, Told
from tests.jepsen.record import Writer

QUIET_SECONDS = (0.5, 2.0)  # the pause between two rounds of faults
FAULT_SECONDS = (1.0, 5.0)
APART_SECONDS = (0.2, 1.5)  # the delay between the starts, or the ends, of two faults in one round
TOGETHER = 0.35  # the share of rounds with two faults, if faults of different layers are available


class NotHealedError(AssertionError):
    """A fault still has an effect after it was ended."""


@dataclass
class Breaking:
    system: System
    rng: random.Random
    writer: Writer
    alive: Callable[[], None]  # raises if the clients have exited
    seconds: tuple[float, float] = FAULT_SECONDS
    turns: int = 0  # the minimum number of injections of each fault, even if that takes extra time

    def __post_init__(self) -> None:
        self.told: list[Told] = []

    def run(self, able: list[str], seconds: float, is_finished: Callable[[], bool] = lambda: False) -> None:
        """Inject faults until the time is over or the clients have finished. Every fault runs before any repeats."""
        end = time.monotonic() + seconds
        waiting: list[str] = []
        owed = self.turns * len(able)
        while (time.monotonic() < end or owed > 0) and not is_finished():
            self.alive()
            self._pause(QUIET_SECONDS)
            owed -= 1
            if able:
                waiting = waiting or self.rng.sample(able, len(able))
                self._round([waiting.pop()], able)

    def _round(self, names: list[str], able: list[str]) -> None:
        if self.rng.random() < TOGETHER:
            names = [*names, *self._another(names[0], able)]
        begun: list[tuple[Fault, Told]] = []
        for name in names:
            self._pause(APART_SECONDS if begun else None)
            fault = NEMESES[name](self.system, self.rng)
            what = fault.begin()
            told = Told(name, what, time.monotonic_ns(), beside=" ".join(other for other in names if other != name))
            self.writer.line("nemesis", "info", name, "", what)
            begun.append((fault, told))
        self._pause(self.seconds)
        for number, (fault, told) in enumerate(self.rng.sample(begun, len(begun))):
            self._pause(APART_SECONDS if number else None)
            fault.end()
            told.ended = time.monotonic_ns()
            self.writer.line("nemesis", "info", f"end {told.name}", "", told.what)
        # Check only after both faults have ended, since a member cannot recover while it is still partitioned.
        for fault, told in begun:
            if sick := fault.healed():
                raise NotHealedError(f"{told.name} does not heal: {sick}")
            self.told.append(told)

    def _another(self, name: str, able: list[str]) -> list[str]:
        layer = NEMESES[name].layer
        others = [one for one in able if layer and NEMESES[one].layer and NEMESES[one].layer != layer]
        return [self.rng.choice(others)] if others else []

    def _pause(self, bounds: tuple[float, float] | None) -> None:
        if bounds is not None:
            time.sleep(self.rng.uniform(*bounds))
