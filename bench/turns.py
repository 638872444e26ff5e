"""Compares two clusters in many short, alternating turns, to resolve a few percent on a machine of varying speed."""

import statistics
from collections.abc import Awaitable, Callable
from math import sqrt
from typing import Final

Numbers = dict[str, float]
TURNS: Final = 200
TURN: Final = {"seconds": 0.2, "warm_up": 0.05}  # fields of an Effort


def warm_up_turns(turns: int) -> int:
    """Return the number of additional turns that do not count, while the stores still compact their initial data."""
    return turns // 8


async def compare(sides: dict[str, Callable[[], Awaitable[Numbers]]], turns: int) -> None:
    """Print a table of both sides. Each ratio is the median, over all turns, of the second side divided by
    the first.
    """
    found: dict[str, list[Numbers]] = {name: [] for name in sides}
    for turn in range(-warm_up_turns(turns), turns):
        for name in sides if turn % 2 else reversed(sides):
            numbers = await sides[name]()
            if turn >= 0:
                found[name].append(numbers)
    first, second = found.values()
    print(f"\n| medians of {turns} | {' | '.join(sides)} | ratio | 95 % interval |\n|---|--:|--:|--:|--:|")
    for name in first[0]:
        medians = " | ".join(f"{statistics.median([one[name] for one in side]):,.1f}" for side in (first, second))
        ratios = sorted([b[name] / a[name] for a, b in zip(first, second, strict=True)])
        outside = max(int(turns / 2 - sqrt(turns)), 0)  # the sign test, which assumes nothing about the noise
        low = ratios[outside]
        middle = statistics.median(ratios)
        high = ratios[-1 - outside]
        print(f"| {name} | {medians} | {middle:.2f} | {low:.2f} to {high:.2f} |", flush=True)
