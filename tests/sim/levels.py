"""Runs new seeds at all levels of simulation, in turns, until the first violation (`make sim`).

The next seed goes to the level that is furthest behind its share of the CPU time. The exit code is 0 only if there was
no violation.
"""

import argparse
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import count
from math import inf
from typing import Final, NamedTuple

from tests.sim import raft
from tests.sim.backups import world as backups
from tests.sim.gossip import seeds as gossip
from tests.sim.member import plan as member
from tests.sim.properties.workflows import checks as programs
from tests.sim.properties.workflows.worlds import Violation
from tests.sim.raft.campaign import INTERRUPTED, show_progress
from tests.sim.raft_member import world as raft_member
from tests.sim.restores import world as restores

MINUTES: Final = 10.0
PROGRAMS_PER_SEED: Final = 5  # a single one is much shorter than the seeds of other levels


class Level(NamedTuple):
    percent: int  # of the CPU time
    run: Callable[[int], str]  # takes a seed, and returns the violation or ""
    replay: str  # the module and the arguments that replay a seed


def _run_programs(first: int) -> str:
    with programs.quiet_engine():
        for seed in range(first, first + PROGRAMS_PER_SEED):
            try:
                programs.check(seed, programs.WAYS)
            except Violation as violation:
                return f"a generated workflow has not behaved as it does on plain asyncio\n{violation}"
    return ""


def _run_member(seed: int, *workloads: str) -> str:
    return member.run(member.Plan.of(seed, workloads=workloads)).violation


LEVELS: Final = {
    "raft": Level(9, lambda seed: raft.run(raft.Plan.of(seed)).violation, "tests.sim.raft {}"),
    "member": Level(25, _run_member, "tests.sim.member {}"),
    # Only a few of the member level's seeds draw this workload, and they are short.
    "restarts": Level(40, lambda seed: _run_member(seed, "restarts"), "tests.sim.member {} --workloads=restarts"),
    "backups": Level(15, lambda seed: backups.run(seed).violation, "tests.sim.backups {}"),
    "restores": Level(5, lambda seed: restores.run(seed).violation, "tests.sim.restores {}"),
    "raft-member": Level(3, lambda seed: raft_member.run(seed).violation, "tests.sim.raft_member {}"),
    "programs": Level(2, _run_programs, f"tests.sim.properties.workflows {{}} {PROGRAMS_PER_SEED}"),
    "gossip": Level(1, lambda seed: gossip.run(seed)[0], "tests.sim.gossip {}"),
}


def play(levels: Mapping[str, Level], first: int, seeds_max: float, minutes: float) -> int:
    """Run seeds until there is a violation or a limit is reached, and return the exit code."""
    seeds: Counter[str] = Counter()
    seconds = dict.fromkeys(levels, 0.0)
    code = 0
    try:
        for seed in count(first):
            if code or seeds.total() >= seeds_max or sum(seconds.values()) >= 60 * minutes:
                break
            name = min(levels, key=lambda name: seconds[name] / levels[name].percent)
            show_progress(f"{seeds.total()} seeds in {sum(seconds.values()):.0f} CPU seconds; now {name} {seed}")
            began = time.process_time()
            violation = _violation_of(levels[name], seed)
            seconds[name] += time.process_time() - began
            seeds[name] += 1
            show_progress("")
            if violation:
                print(f"{violation}\nrepro: python -m {levels[name].replay.format(seed)}\n")
                code = 1
    except KeyboardInterrupt:
        show_progress("")
        code = INTERRUPTED

    for name in levels:
        print(f"{name:<12} {seeds[name]:>5} seeds {seconds[name]:>7.1f} CPU seconds")
    # This total includes the imports.
    print(
        f"{'a' if code == 1 else 'no'} violation after {seeds.total()} seeds and {time.process_time():.1f} CPU seconds"
    )
    return code


def _violation_of(level: Level, seed: int) -> str:
    try:
        return level.run(seed)
    except Exception:
        return f"an exception has ended the simulation\n{traceback.format_exc()}"


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.levels", description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("--seeds", type=int, default=inf, help="stop after this many seeds, of all levels together")
    parser.add_argument("--minutes", type=float, help=f"stop after this much CPU time; {MINUTES:g} without --seeds")
    options = parser.parse_args(arguments)
    minutes = options.minutes or (MINUTES if options.seeds == inf else inf)
    return play(LEVELS, options.first, options.seeds, minutes)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
