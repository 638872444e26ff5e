"""The runs of the matrix, which combines faults with workloads.

For each cluster size, the seed assigns the faults to the workloads, and no fault gets the same workload twice. The
short plan has one run for each size and workload, with all the faults assigned there. The long plan has a separate run
for each of those faults, and then runs every workload under all faults at random.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from tests.jepsen.faults import NEMESES

SIZES = (3, 5)  # follower commit is hardly used with five members, and some faults need more than three
EVERYTHING = "all"
RUN_SECONDS, RANDOM_SECONDS = 90.0, 450.0  # minimum durations: a run with assigned faults, and one with all faults
# Faults that a workload is never assigned, because they disable one of its checks. The values are name prefixes.
UNCHECKED = {"ttl": "clock-", "lock": "clock-speed"}
ONLY_WITH = {"s-45": "topics"}  # a fault that takes effect with one workload only


class Job(NamedTuple):
    workload: str
    nemesis: str  # the value of `make jepsen NEMESIS=`
    seed: int
    seconds: float
    members: int


def deal(workloads: Sequence[str], nemeses: Sequence[str]) -> list[tuple[int, str, list[str]]]:
    """Distribute the faults over the workloads for each cluster size.

    Related faults are adjacent in `nemeses`, so they go to different workloads.
    """
    hands: list[tuple[int, str, list[str]]] = []
    pairs: set[tuple[str, str]] = set()
    for number, members in enumerate(SIZES):
        dealt: dict[str, list[str]] = {workload: [] for workload in workloads}
        for at, nemesis in enumerate(nemeses):
            if members < NEMESES[nemesis].members_min:
                continue
            first = (at + number * (1 + at // len(workloads))) % len(workloads)  # varies the assignment between sizes
            turns = [*workloads[first:], *workloads[:first]]
            able = [one for one in turns if (one, nemesis) not in pairs and _is_checked(one, nemesis)]
            workload = ONLY_WITH.get(nemesis) or min(able, key=lambda one: len(dealt[one]))
            dealt[workload].append(nemesis)
            pairs.add((workload, nemesis))
        hands += [(members, workload, hand) for workload, hand in dealt.items() if hand]
    return hands


def _is_checked(workload: str, nemesis: str) -> bool:
    return workload not in UNCHECKED or not nemesis.startswith(UNCHECKED[workload])


def plan(workloads: Sequence[str], nemeses: Sequence[str], first_seed: int, *, is_long: bool) -> list[Job]:
    hands = deal(Random(first_seed).sample(workloads, len(workloads)), nemeses)
    if is_long:
        runs = [(workload, nemesis, RUN_SECONDS, members) for members, workload, hand in hands for nemesis in hand]
        runs += [(workload, EVERYTHING, RANDOM_SECONDS, members) for members in SIZES for workload in workloads]
    else:
        runs = [(workload, ",".join(hand), RUN_SECONDS, members) for members, workload, hand in hands]
    return [
        Job(workload, nemesis, seed, seconds, members)
        for seed, (workload, nemesis, seconds, members) in enumerate(runs, first_seed)
    ]
