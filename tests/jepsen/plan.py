"""The runs of the matrix, which combines faults with workloads.

The faults are distributed over the workloads twice (two rounds), so each fault runs with two workloads. The short plan
has one run for each workload and round, with all the faults assigned there. The long plan has a separate run for each
of those faults, and then runs every workload under all faults at random.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

ROUNDS = 2
EVERYTHING = "all"
RUN_SECONDS, RANDOM_SECONDS = 90.0, 450.0  # minimum durations: a run with assigned faults, and one with all faults
# Faults that a workload is never assigned, because they disable one of its checks. The values are name prefixes.
UNCHECKED = {"ttl": "clock-", "lock": "clock-speed"}


class Job(NamedTuple):
    workload: str
    nemesis: str  # the value of `make jepsen NEMESIS=`
    seed: int
    seconds: float


def deal(workloads: Sequence[str], nemeses: Sequence[str]) -> list[tuple[str, list[str]]]:
    """Distribute the faults over the workloads in each round.

    Related faults are adjacent in `nemeses`, so they go to different workloads.
    """
    hands: list[tuple[str, list[str]]] = []
    pairs: set[tuple[str, str]] = set()
    for number in range(ROUNDS):
        dealt: dict[str, list[str]] = {workload: [] for workload in workloads}
        for at, nemesis in enumerate(nemeses):
            first = (at + number * (1 + at // len(workloads))) % len(workloads)  # varies the assignment between rounds
            turns = [*workloads[first:], *workloads[:first]]
            able = [one for one in turns if (one, nemesis) not in pairs and _is_checked(one, nemesis)]
            workload = min(able, key=lambda one: len(dealt[one]))
            dealt[workload].append(nemesis)
            pairs.add((workload, nemesis))
        hands += [(workload, hand) for workload, hand in dealt.items() if hand]
    return hands


def _is_checked(workload: str, nemesis: str) -> bool:
    return workload not in UNCHECKED or not nemesis.startswith(UNCHECKED[workload])


def plan(workloads: Sequence[str], nemeses: Sequence[str], first_seed: int, *, is_long: bool) -> list[Job]:
    hands = deal(workloads, nemeses)
    if is_long:
        runs = [(workload, nemesis, RUN_SECONDS) for workload, hand in hands for nemesis in hand]
        runs += [(workload, EVERYTHING, RANDOM_SECONDS) for workload in workloads]
    else:
        runs = [(workload, ",".join(hand), RUN_SECONDS) for workload, hand in hands]
    return [Job(workload, nemesis, first_seed + at, seconds) for at, (workload, nemesis, seconds) in enumerate(runs)]
