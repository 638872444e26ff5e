"""python -m tests.sim.member.long_run MINUTES: simulates seed after seed, on all cores.

Each outcome is kept in build/sim under a hash of the code. The same command therefore resumes, until the runs together
have had all cores for MINUTES. That is measured as CPU time, so other work on the machine does not shorten the search.
The exit code is 0 only if no seed of this code has violated anything.
"""

import argparse
import json
import multiprocessing
import os
import random
import signal
import sys
import time
import traceback
from dataclasses import replace
from itertools import count
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from raft.testing.sim.campaign import INTERRUPTED, line
from tests.jepsen.report import commit
from tests.sim.member.cli import new_totals, repro
from tests.sim.member.plan import Outcome, Plan, run
from tests.sim.mutants.mutant import FOLDERS, ROOT, source_of

CORES: Final = os.cpu_count() or 1
RESULTS: Final = ROOT / "build" / "sim"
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
    return simulate(seed), (time.process_time() - began) / CORES


class Journal:
    """The outcomes so far. Each is stored with its duration: its CPU seconds divided by the number of cores."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.outcomes: list[Outcome] = []
        self.seconds = 0.0
        for text in path.read_text().splitlines() if path.exists() else []:
            seconds, fields = json.loads(text)
            self.outcomes.append(Outcome(**fields))
            self.seconds += seconds

    def add(self, outcome: Outcome, seconds: float) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(json.dumps([seconds, vars(outcome)]) + "\n")
        self.outcomes.append(outcome)
        self.seconds += seconds


def extend(journal: Journal, seconds: float, jobs: int) -> None:
    done = {outcome.seed for outcome in journal.outcomes}
    first = random.randrange(10**9)
    print(f"seeds from {first}", flush=True)
    seeds = (seed for seed in count(first) if seed not in done)
    finished: SimpleQueue[tuple[Outcome, float]] = SimpleQueue()
    running = 0
    with multiprocessing.Pool(jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        while running or journal.seconds < seconds:
            while running < jobs and journal.seconds < seconds:
                pool.apply_async(timed, (next(seeds),), callback=finished.put)
                running += 1
            outcome, spent = finished.get(timeout=SEED_SECONDS_MAX)
            journal.add(outcome, spent)
            running -= 1
            if not outcome.ok:
                print(line(outcome), flush=True)


def report(journal: Journal) -> str:
    totals = new_totals()
    lines = []
    for outcome in journal.outcomes:
        totals.add(outcome)
        if not outcome.ok:
            lines += [line(outcome), f"repro: {repro(Plan.of(outcome.seed))}"]
    hours = sum(outcome.seconds for outcome in journal.outcomes) / 3600
    summary = f"commit {commit(FOLDERS['member'])}: {hours:.2f} simulated hours in {journal.seconds / 60:.0f} minutes"
    return "\n".join([*lines, totals.report(), summary])


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.member.long_run", description=__doc__)
    parser.add_argument("minutes", type=float)
    parser.add_argument("--jobs", type=int, default=CORES, help="seeds at a time")
    options = parser.parse_args(arguments)
    journal = Journal(RESULTS / f"member-{source_of('member')[:12]}.jsonl")
    print(f"{len(journal.outcomes):,} seeds in {journal.seconds / 60:.0f} minutes are recorded", flush=True)
    code = 0
    try:
        extend(journal, options.minutes * 60, options.jobs)
    except KeyboardInterrupt:
        code = INTERRUPTED
    print(report(journal))
    return code if all(outcome.ok for outcome in journal.outcomes) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
