"""The runs of the matrix, which combines faults with workloads.

The short plan has one run for each workload, and the seed decides its cluster size and its share of the faults. The
long plan shares out all faults for each size, has a separate run for each fault, and then runs every workload under
all faults at random. Both end with a run of each size that has a cluster key.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle
from random import Random
from typing import NamedTuple

from tests.jepsen.faults import NEMESES

SIZES = (3, 5)  # follower commit is hardly used with five members, and some faults need more than three
EVERYTHING = "all"
RUN_SECONDS, RANDOM_SECONDS = 90.0, 450.0  # minimum durations: a run with assigned faults, and one with all faults
# Faults that a workload is never assigned, because they disable one of its checks. The values are name prefixes.
UNCHECKED = {"ttl": "clock-", "lock": "clock-speed"}
ONLY_WITH = {"s-45": "topics"}  # a fault that takes effect with one workload only
# With a cluster key, these faults make members reconnect, issue new certificates, or check them by a wrong clock.
KEY_FAULTS = ("isolate-leader", "kill-all", "clock-jump-all", "member-replace", "needs-snapshot", "join")
KEY_WORKLOAD = "register"  # the only one whose clients take credentials


class Job(NamedTuple):
    workload: str
    nemesis: str  # the value of `make jepsen NEMESIS=`
    seed: int
    seconds: float
    members: int
    cluster_key: bool = False


def deal(runs: Sequence[tuple[int, str]], nemeses: Sequence[str]) -> list[tuple[int, str, list[str]]]:
    """Distribute the faults over the runs, each of which is a cluster size and a workload.

    Related faults are adjacent in `nemeses`, so they go to different runs.
    """
    hands: dict[tuple[int, str], list[str]] = {run: [] for run in runs}
    for nemesis in nemeses:
        if able := [hand for run, hand in hands.items() if _can_have(*run, nemesis)]:
            min(able, key=len).append(nemesis)
    return [(*run, hand) for run, hand in hands.items() if hand]


def _can_have(members: int, workload: str, nemesis: str) -> bool:
    is_checked = workload not in UNCHECKED or not nemesis.startswith(UNCHECKED[workload])
    return is_checked and members >= NEMESES[nemesis].members_min and ONLY_WITH.get(nemesis, workload) == workload


def plan(workloads: Sequence[str], nemeses: Sequence[str], first_seed: int, *, is_long: bool) -> list[Job]:
    random = Random(first_seed)

    def hands(sizes: Sequence[int]) -> list[tuple[int, str, list[str]]]:
        return deal(list(zip(cycle(sizes), random.sample(workloads, len(workloads)))), nemeses)

    if is_long:
        dealt = [hand for members in SIZES for hand in hands([members])]
        jobs = [Job(workload, name, 0, RUN_SECONDS, members) for members, workload, hand in dealt for name in hand]
        jobs += [Job(workload, EVERYTHING, 0, RANDOM_SECONDS, members) for members in SIZES for workload in workloads]
    else:
        dealt = hands(random.sample(SIZES, len(SIZES)))
        jobs = [Job(workload, ",".join(hand), 0, RUN_SECONDS, members) for members, workload, hand in dealt]
    with_key = ",".join(name for name in KEY_FAULTS if name in nemeses)
    jobs += [Job(KEY_WORKLOAD, with_key, 0, RUN_SECONDS, members, cluster_key=True) for members in SIZES]
    return [job._replace(seed=seed) for seed, job in enumerate(jobs, first_seed)]
