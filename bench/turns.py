"""Compares clusters in many short, alternating turns, to resolve a few percent on a machine of varying speed."""

import statistics
from collections.abc import Awaitable, Callable
from math import sqrt
from typing import Final

Numbers = dict[str, float]
Turn = Callable[[], Awaitable[Numbers]]
TURNS: Final = 200
TURN: Final = {"seconds": 0.2, "warm_up": 0.05}  # fields of an Effort


def warm_up_turns(turns: int) -> int:
    """Return the number of additional turns that do not count, while the stores still compact their initial data."""
    return turns // 8


def median_with_interval(ratios: list[float]) -> str:
    ordered = sorted(ratios)
    outside = max(int(len(ratios) / 2 - sqrt(len(ratios))), 0)  # the sign test, which assumes nothing about the noise
    return f"{statistics.median(ordered):.2f} | {ordered[outside]:.2f} to {ordered[-1 - outside]:.2f}"


async def compare(sides: dict[str, Turn], turns: int) -> None:
    """Print a table for each side but the first. A ratio is the median, over all turns, of that side by the first."""
    found: dict[str, list[Numbers]] = {name: [] for name in sides}
    for turn in range(-warm_up_turns(turns), turns):
        for name in sides if turn % 2 else reversed(sides):
            numbers = await sides[name]()
            if turn >= 0:
                found[name].append(numbers)
    (baseline, first), *others = found.items()
    for title, second in others:
        print(f"\n| medians of {turns} | {baseline} | {title} | ratio | 95 % interval |\n|---|--:|--:|--:|--:|")
        for name in first[0]:
            medians = " | ".join(f"{statistics.median([one[name] for one in side]):,.1f}" for side in (first, second))
            ratios = [b[name] / a[name] for a, b in zip(first, second, strict=True)]
            print(f"| {name} | {medians} | {median_with_interval(ratios)} |", flush=True)
