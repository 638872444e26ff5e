"""Run the jobs that have no verdict on this code yet. The exit code is 0 only if the chosen jobs have passed."""

import argparse
import os
from collections.abc import Callable
from pathlib import Path

from tools.evidence.job import Job, planned_minutes
from tools.evidence.records import FAILED, RELEASE, Record, Records, code_hash, elapsed_seconds, is_committed, read
from tools.evidence.runner import Runner

SLOTS = min(len(os.sched_getaffinity(0)), 8) + 1  # one more than the cores, since tests often wait
STOPPED = 130


def main(arguments: list[str], table: list[Job], root: Path, folder: Path, publish: Callable[[Records], None]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.evidence", description=__doc__)
    parser.add_argument("names", nargs="*", help="the names of jobs, or their first words; by default a release's jobs")
    parser.add_argument("--slots", type=int, default=SLOTS, help="how many jobs of one slot may share the machine")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--again", action="store_true", help="also run the named jobs that have passed or failed")
    form.add_argument("--check", action="store_true", help="only print what is missing or failed, and the elapsed time")
    form.add_argument("--list", action="store_true", help="only print each job with its minutes and its record")
    form.add_argument("--tables", action="store_true", help="only write the manual's tables from the records")
    options = parser.parse_intermixed_args(arguments)
    if options.slots < 1:
        parser.error("--slots must be at least 1")
    if options.again and not options.names:
        parser.error("--again needs the names of jobs")
    for name in options.names:
        if not any(job.is_named(name) for job in table):
            parser.error(f"no job is named {name}; --list prints the names")
    named = [job for job in table if any(map(job.is_named, options.names))]
    jobs = named or [job for job in table if not job.exercises]

    if options.tables:
        publish(read(folder))
        return 0
    if options.list:
        _list(named or table, read(folder), code_hash(root))
        print(_plan(_missing(jobs, read(folder), code_hash(root)), options.slots))
        return 0
    if not options.check:
        try:
            with Runner(root, folder, options.slots) as runner:
                records = read(folder)
                due = jobs if options.again else _missing(jobs, records, code_hash(root))
                if lost := [record.job for record in _failed(due, records) if not is_committed(folder, record)]:
                    print(f"commit the failed record of {', '.join(lost)} with its cause, since a new run replaces it")
                    return 1
                print(_plan(due, options.slots), flush=True)
                runner.run(due)
        except KeyboardInterrupt:
            print("interrupted; the same command, without --again, resumes")
            return STOPPED
    return 0 if _check(jobs, named or table, read(folder), code_hash(root)) else 1


def _missing(jobs: list[Job], records: Records, code: str) -> list[Job]:
    return [job for job in jobs if job.name not in records or records[job.name].code != code]


def _failed(jobs: list[Job], records: Records) -> list[Record]:
    return [records[job.name] for job in jobs if job.name in records and records[job.name].result == FAILED]


def _plan(jobs: list[Job], slots: int) -> str:
    return f"jobs to run: {len(jobs)}, in about {planned_minutes(jobs, slots):.0f} min"


def _list(jobs: list[Job], records: Records, code: str) -> None:
    exercises = ""
    for job in jobs:
        if job.exercises != exercises:
            exercises = job.exercises
            print(f"\nBy name, after a change of {exercises}:")
        state = "no record"
        if record := records.get(job.name):
            where = "this code" if record.code == code else f"code of {record.release}"
            state = f"{record.result} on {where} in {record.seconds / 60:.1f} min"
        sharing = "alone" if job.is_alone else "shared"
        print(f"{job.name:<34} {job.minutes:>3g} min  {sharing:<7} {state:<36} {', '.join(job.needs)}".rstrip())


def _check(required: list[Job], reported: list[Job], records: Records, code: str) -> bool:
    """The required jobs must have run on this code, and none of the reported ones may have failed in this release."""
    missing = _missing(required, records, code)
    if missing:
        print(f"missing: {' '.join(job.name for job in missing)}")
    failed = [record for record in _failed(reported, records) if record.release == RELEASE]
    for record in failed:
        print(f"{FAILED}: {record.job}, code {record.code}, seed {record.seed or 'fixed'}, {record.detail}")
        for name in record.failures:
            print(f"    {name}")
    finished = [records[job.name] for job in required if job not in missing]
    known = [records[job.name] for job in reported if job.name in records]
    if repeated := [record.job for record in known if record.has_failed_before and record.release == RELEASE]:
        print(f"repeated after a failure on the same code, whose cause is in git: {' '.join(repeated)}")
    others = [records[job.name] for job in reported if job.exercises and job.name in records]
    if earlier := sorted({record.job.partition("-")[0] for record in others if record.release != RELEASE}):
        print(f"measured on an earlier release, wholly or in part: {' '.join(earlier)}")
    hours, minutes = divmod(round(elapsed_seconds(finished) / 60), 60)
    print(
        f"{len(finished)} of {len(required)} jobs have run on code {code}, in {hours} h {minutes} min;"
        f" failures: {len(failed)}"
    )
    return not missing and not failed
