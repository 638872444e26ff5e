"""python -m tests.sim.member.long_run MINUTES: simulates seed after seed, on all cores.

Each process gets MINUTES of CPU time, so other work on the machine does not shorten the search. The exit code is 0 only
if no seed has violated anything.
"""

import argparse
import multiprocessing
import os
import random
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from queue import SimpleQueue
from typing import Final

from tests.sim.member.cli import new_totals, repro
from tests.sim.member.marks import MARKS
from tests.sim.member.plan import WORKLOADS, Outcome, Plan, run
from tests.sim.raft.campaign import INTERRUPTED, line
from tests.support.figures import note

CORES: Final = os.cpu_count() or 1
SEED_SECONDS_MAX: Final = 1800  # without a timeout, a pool waits forever for a killed worker
TWICE_EVERY: Final = 50  # every 50th seed is run twice, to check that it is deterministic


def simulate(seed: int) -> Outcome:
    """Run one seed. An exception is recorded as a violation, so that it does not abort a run of several hours."""
    plan = Plan.of(seed)
    try:
        outcome = run(plan)
        if outcome.ok and seed % TWICE_EVERY == 0 and run(plan).hash != outcome.hash:
            return replace(outcome, violation="it does not do the same twice")
    except BaseException as error:
        return Outcome(seed, f"{error!r}\n{traceback.format_exc()}")
    return outcome


def timed(seed: int) -> tuple[Outcome, float]:
    began = time.process_time()
    return simulate(seed), time.process_time() - began


def search(first: int, cpu_seconds: float, jobs: int) -> Iterator[tuple[Outcome, float]]:
    """Yield the outcome and the CPU time of each seed, until they have had `cpu_seconds` together."""
    seeds = count(first)
    finished: SimpleQueue[tuple[Outcome, float]] = SimpleQueue()
    running = 0
    with multiprocessing.Pool(jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        while running or cpu_seconds > 0:
            while running < jobs and cpu_seconds > 0:
                pool.apply_async(timed, (next(seeds),), callback=finished.put)
                running += 1
            outcome, spent = finished.get(timeout=SEED_SECONDS_MAX)
            cpu_seconds -= spent
            running -= 1
            yield outcome, spent


def report(outcomes: list[Outcome], cpu_seconds: float) -> None:
    totals = new_totals()
    for outcome in outcomes:
        totals.add(outcome)
    print(totals.report())
    marks = {*MARKS, *(mark for workload in WORKLOADS.values() for mark in workload.marks)}
    note(
        seeds=len(outcomes),
        cpu_seconds=round(cpu_seconds),
        simulated_seconds=round(sum(outcome.seconds for outcome in outcomes)),
        commits=sum(outcome.commits for outcome in outcomes),
        marks=len(marks),
        never=sorted(mark for mark in marks if not any(outcome.marks[mark] for outcome in outcomes)),
        failures=[f"seed {outcome.seed}" for outcome in outcomes if not outcome.ok],
    )


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.member.long_run", description=__doc__)
    parser.add_argument("minutes", type=float)
    parser.add_argument("--jobs", type=int, default=CORES, help="seeds at a time")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="the first seed")
    options = parser.parse_args(arguments)
    print(f"seeds from {options.first}", flush=True)
    outcomes = []
    cpu_seconds = 0.0
    code = 0
    try:
        for outcome, spent in search(options.first, 60 * options.minutes * options.jobs, options.jobs):
            outcomes.append(outcome)
            cpu_seconds += spent
            if not outcome.ok:
                print(line(outcome), f"repro: {repro(Plan.of(outcome.seed))}", sep="\n", flush=True)
    except KeyboardInterrupt:
        code = INTERRUPTED
    report(outcomes, cpu_seconds)
    return code if all(outcome.ok for outcome in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
