"""Compares systems in many short, alternating turns, to resolve a few percent on a machine of varying speed."""

import statistics
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import comb, exp, inf, log, sqrt
from typing import Final, Self

from tests.support.figures import note

Numbers = dict[str, float]
Turn = Callable[[], Awaitable[Numbers]]
# Student's t for 95 %, with 2, 3, 4 and more rounds. Beyond the table, its last value errs on the wide side.
STUDENT: Final = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)


@dataclass(frozen=True)
class Ratio:
    """A ratio of two systems, with its 95 % interval if there are enough samples."""

    value: float
    interval: tuple[float, float] | None

    @classmethod
    def of(cls, ratios: Sequence[float]) -> Self:
        """Return the median of the turns of one round, with the interval of the sign test, which needs six turns."""
        ordered = sorted(ratios)
        count = len(ordered)
        tails = accumulate(comb(count, below) / 2**count for below in range(count))
        rank = sum(tail <= 0.025 for tail in tails)
        return cls(statistics.median(ordered), (ordered[rank - 1], ordered[-rank]) if rank else None)

    @classmethod
    def of_rounds(cls, ratios: Sequence[float]) -> Self:
        """Return the geometric mean of the rounds' ratios, with Student's interval.

        The turns of a round share their servers and their minute, so only whole rounds are independent samples.
        """
        if len(ratios) < 2 or not all(0 < ratio < inf for ratio in ratios):
            return cls(statistics.median(ratios), None)
        logs = [log(ratio) for ratio in ratios]
        mean = statistics.mean(logs)
        margin = STUDENT[: len(logs) - 1][-1] * statistics.stdev(logs) / sqrt(len(logs))
        return cls(exp(mean), (exp(mean - margin), exp(mean + margin)))

    @property
    def is_inconclusive(self) -> bool:
        return self.interval is not None and self.interval[0] <= 1 <= self.interval[1]

    @property
    def bounds(self) -> str:
        return "{:.2f} to {:.2f}".format(*self.interval) if self.interval else "no interval"

    def overlaps(self, other: Self) -> bool:
        if self.interval is None or other.interval is None:
            return False
        return self.interval[0] <= other.interval[1] and other.interval[0] <= self.interval[1]

    def __str__(self) -> str:
        return f"{self.value:.2f} ({self.bounds}){', inconclusive' if self.is_inconclusive else ''}"


def warm_up_turns(turns: int) -> int:
    """Return the number of additional turns that do not count, while the stores still compact their initial data."""
    return round(turns / 8)


async def alternate(sides: Mapping[str, Turn], turns: int) -> dict[str, list[Numbers]]:
    """Return the figures of each side's turns. The order reverses each time, so that a drift favours no side."""
    figures: dict[str, list[Numbers]] = {name: [] for name in sides}
    names = list(sides)
    for turn in range(-warm_up_turns(turns), turns):
        for name in reversed(names) if turn % 2 else names:
            numbers = await sides[name]()
            if turn >= 0:
                figures[name].append(numbers)
    return figures


async def compare(sides: dict[str, Turn], turns: int, **labels: str) -> None:
    """Print a table for each side but the first. A ratio is the median, over all turns, of that side by the first."""
    (baseline, first), *others = (await alternate(sides, turns)).items()
    for title, second in others:
        print(f"\n| medians of {turns} | {baseline} | {title} | ratio | 95 % interval |\n|---|--:|--:|--:|--:|")
        for name in first[0]:
            medians = " | ".join(f"{statistics.median([one[name] for one in side]):,.1f}" for side in (first, second))
            ratio = Ratio.of([b[name] / a[name] for a, b in zip(first, second, strict=True)])
            note(row=name, **labels, ratio=round(ratio.value, 4))
            print(f"| {name} | {medians} | {ratio.value:.2f} | {ratio.bounds} |", flush=True)
