"""Run the jobs that have no verdict on this code yet. The exit code is 0 only if the chosen jobs are complete."""

import argparse
import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.evidence.job import Job
from tests.evidence.records import ACCEPTED, FAILED, NOT_RUN, PASSED, Records, code_hash
from tests.evidence.runner import Runner

SLOTS = min(len(os.sched_getaffinity(0)), 8) + 1  # one more than the cores, since tests often wait
STOPPED = 130


def main(arguments: list[str], table: list[Job], root: Path, folder: Path, publish: Callable[[Records], None]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.evidence", description=__doc__)
    parser.add_argument("names", nargs="*", help="the names of jobs, or their first words; by default all jobs")
    parser.add_argument("--slots", type=int, default=SLOTS, help="how many jobs of one slot may share the machine")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--again", action="store_true", help="also run the jobs that have passed or failed")
    form.add_argument("--check", action="store_true", help="only print what is missing, failed or of other code")
    form.add_argument("--list", action="store_true", help="only print each job with its minutes and its state")
    form.add_argument("--tables", action="store_true", help="only write the manual's tables from the records")
    parser.add_argument("--release", help="with --tables: take the records of this earlier release, such as 0.6.0")
    options = parser.parse_intermixed_args(arguments)
    if options.slots < 1:
        parser.error("--slots must be at least 1")
    if options.release:
        folder = folder.parent / options.release
        if not options.tables or not folder.is_dir():
            parser.error(f"--release needs --tables, and the name of a folder in {folder.parent}")
    for name in options.names:
        if not any(job.is_named(name) for job in table):
            parser.error(f"no job is named {name}; --list prints the names")
    jobs = [job for job in table if not options.names or any(map(job.is_named, options.names))]

    if options.tables:
        publish(Records(folder))
        return 0
    if options.list:
        _list(jobs, Records(folder), code_hash(root), options.slots)
        return 0
    if not options.check:
        try:
            runner = Runner(root, options.slots)
            records = Records(folder)
            runner.recover(records)
            due = jobs if options.again else _due(jobs, records, code_hash(root))
            print(_plan(due, options.slots), flush=True)
            runner.run(due, records)
        except KeyboardInterrupt:
            print("interrupted; the same command resumes")
            return STOPPED
    left_out = {job.name for job in table if job not in jobs}
    return 0 if _check(jobs, left_out, Records(folder), code_hash(root)) else 1


def _due(jobs: list[Job], records: Records, code: str) -> list[Job]:
    return [job for job in jobs if records.state(job.name, code) not in (PASSED, FAILED, ACCEPTED)]


def _plan(jobs: list[Job], slots: int) -> str:
    shared = [job for job in jobs if not job.is_alone]
    side_by_side = sum(job.minutes * min(job.slots / slots, 1) for job in shared)
    minutes = sum(job.minutes for job in jobs if job.is_alone) + max([side_by_side, *(job.minutes for job in shared)])
    return f"jobs to run: {len(jobs)}, in about {minutes:.0f} min"


def _list(jobs: list[Job], records: Records, code: str, slots: int) -> None:
    for job in jobs:
        took = [attempt.seconds for attempt in records.of(job.name) if attempt.has_verdict and attempt.seconds]
        state = records.state(job.name, code) + (f", took {took[-1] / 60:.1f} min" if took else "")
        sharing = "alone" if job.is_alone else "shared"
        print(f"{job.name:<28} {job.minutes:>3g} min  {sharing:<7} {state:<28} {', '.join(job.needs)}".rstrip())
    print(_plan(_due(jobs, records, code), slots))


def _check(jobs: list[Job], left_out: set[str], records: Records, code: str) -> bool:
    """Print what keeps the jobs from being complete, and every failure, also of jobs that the table no longer has."""
    states = {job.name: records.state(job.name, code) for job in jobs}
    for name, state in states.items():
        if state == NOT_RUN:
            print(f"{state}: {name}: {records.of(name)[-1].detail}")
        elif state not in (PASSED, FAILED):
            print(f"{state}: {name}")
    failures = [attempt for attempt in records.all() if attempt.result == FAILED and attempt.job not in left_out]
    for attempt in failures:
        reason = records.reasons.get(attempt.id) or "not explained"
        print(
            f"{FAILED}: {attempt.id}, code {attempt.code}, seed {attempt.seed or 'fixed'}, {attempt.detail}: {reason}"
        )
        for name in attempt.failures:
            print(f"    {name}")
    unexplained = sum(map(records.is_open, failures))
    if unexplained:
        print(
            f"explain each failure in {records.folder.name}/failures.toml of the records; --again repeats a failed job"
        )
    counts = ", ".join(f"{count} {state}" for state, count in Counter(states.values()).items())
    print(f"jobs on code {code}: {counts}; failed attempts: {len(failures)}, not explained: {unexplained}")
    return not unexplained and set(states.values()) <= {PASSED, ACCEPTED}
