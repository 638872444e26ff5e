"""Runs jobs, several at a time where they allow it, and records each attempt."""

import fcntl
import json
import os
import platform
import random
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from tests.evidence.job import Job
from tests.evidence.keeper import CUT_SHORT
from tests.evidence.records import FAILED, INTERRUPTED, NOT_RUN, PASSED, Attempt, Records, code_hash
from tests.jepsen.apart import END_SECONDS
from tests.support.figures import FILE_VARIABLE

KEEPER = Path(__file__).with_name("keeper.py")
LOGS = "build/evidence"
MACHINE = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"
GRACE_SECONDS = END_SECONDS + 15  # fault injection has the longest cleanup
TIME_FORMAT = "%Y%m%dT%H%M%S.%f"
POLL_SECONDS = 0.1
SETUP_FAILED = 77
TIMED_OUT = "timed out"
# These would reach the jobs' own calls of make and pytest, and change what they run.
NOT_INHERITED = ("MAKEFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "ARGS", "ROW", "CI", "PYTEST_ADDOPTS")


@dataclass
class Running:
    job: Job
    attempt: Attempt
    keeper: subprocess.Popen[bytes]
    began: float
    has_failed: bool = False


class Runner:
    def __init__(self, root: Path, slots: int) -> None:
        """Wait until no other run uses the checkout. Keepers inherit the lock, so it outlasts a killed runner."""
        self._root = root
        self._slots = slots
        self._running: list[Running] = []
        self._logs = root / LOGS
        self._logs.mkdir(parents=True, exist_ok=True)
        self._lock = (self._logs / "lock").open("w")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("waiting for the other run in this checkout to end", flush=True)
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def recover(self, records: Records) -> None:
        """Record what the jobs of a killed runner had noted."""
        for attempt in records.all():
            noted = self._figures_file(attempt)
            if attempt.seconds is None and noted.exists():
                began = datetime.strptime(attempt.began, TIME_FORMAT).replace(tzinfo=UTC)
                attempt.seconds = round(noted.stat().st_mtime - began.timestamp(), 1)
                self._read_figures(attempt)
                _conclude_interrupted(attempt)
                records.save(attempt)

    def run(self, jobs: list[Job], records: Records) -> None:
        # The longest shared jobs go first, so that no core idles at the end. The others keep the table's order.
        waiting = sorted(jobs, key=lambda job: 0 if job.is_alone else -job.minutes)
        try:
            while waiting or self._running:
                while waiting and self._has_room(waiting[0]):
                    self._start(waiting.pop(0), records)
                time.sleep(POLL_SECONDS)
                for running in list(self._running):
                    if running.keeper.poll() is not None:
                        self._finish(running, records)
                    elif time.monotonic() - running.began > running.job.seconds_max:
                        running.attempt.detail = TIMED_OUT
                        running.keeper.stdin.close()
                    else:
                        self._save_first_failure(running, records)
        finally:
            for running in self._running:
                _say(f"{running.job.name}: stopping, with up to {GRACE_SECONDS:g} s to clean up")
                running.keeper.stdin.close()
            for running in list(self._running):
                running.keeper.wait()
                self._finish(running, records)
            self._lock.close()

    def _has_room(self, job: Job) -> bool:
        if not self._running:
            return True
        jobs = [job, *(running.job for running in self._running)]
        return not any(job.is_alone for job in jobs) and sum(job.slots for job in jobs) <= self._slots

    def _start(self, job: Job, records: Records) -> None:
        began = datetime.now(UTC).strftime(TIME_FORMAT)[:-3]
        attempt = Attempt(job.name, began, code_hash(self._root), _seed(job, records), MACHINE)
        if missing := job.missing():
            attempt.result = NOT_RUN
            attempt.detail = f"needs {', '.join(missing)}"
            records.save(attempt)
            # A reason may quote a program's error, so it stays out of the record.
            reasons = ", ".join(f"{need} ({reason})" for need, reason in missing.items())
            (self._logs / f"{attempt.id}.log").write_text(f"needs {reasons}\n")
            _say(f"{job.name}: {NOT_RUN}, needs {reasons}")
            return
        records.save(attempt)

        command = job.command.replace("{seed}", str(attempt.seed))
        _say(f"{job.name}, about {job.minutes:g} min: {command}")
        if job.setup:  # jobs may share their tools, hence the lock
            command = f"flock {LOGS}/setup {job.setup} || exit {SETUP_FAILED}\n{command}"
        environment = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
        environment |= {FILE_VARIABLE: str(self._figures_file(attempt)), "PYTHONUNBUFFERED": "1"}
        with (self._logs / f"{attempt.id}.log").open("w") as log:
            keeper = subprocess.Popen(
                [sys.executable, "-P", KEEPER, str(GRACE_SECONDS), command],
                cwd=self._root,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[self._lock.fileno()],
            )
        self._running.append(Running(job, attempt, keeper, time.monotonic()))

    def _save_first_failure(self, running: Running, records: Records) -> None:
        """The record must have the failure even if the runner is killed, and its checkout is never used again."""
        noted = self._figures_file(running.attempt)
        if running.has_failed or not noted.exists() or b'"failures"' not in noted.read_bytes():
            return
        attempt = replace(running.attempt)
        self._read_figures(attempt)
        if attempt.failures:
            running.has_failed = True
            _conclude_interrupted(attempt)
            records.save(attempt)

    def _finish(self, running: Running, records: Records) -> None:
        running.keeper.stdin.close()
        attempt = running.attempt
        attempt.seconds = round(time.monotonic() - running.began, 1)
        self._read_figures(attempt)
        missing = [figure["missing"] for figure in attempt.figures if "missing" in figure]
        code = running.keeper.returncode
        if running.job.setup and code == SETUP_FAILED:
            attempt.result = NOT_RUN
            attempt.detail = f"`{running.job.setup}` failed"
        elif code == CUT_SHORT and attempt.detail != TIMED_OUT:
            _conclude_interrupted(attempt)
        elif code or attempt.failures:
            attempt.result = FAILED
            attempt.detail = attempt.detail or f"exit code {code}"
        elif missing:
            attempt.result = NOT_RUN
            attempt.detail = f"left out {', '.join(missing)}"
        else:
            attempt.result = PASSED
        if code_hash(self._root) != attempt.code:
            attempt.code += " and later"
        records.save(attempt)
        self._running.remove(running)
        _say(f"{attempt.job}: {attempt.result} after {attempt.seconds / 60:.1f} min; {LOGS}/{attempt.id}.log")

    def _figures_file(self, attempt: Attempt) -> Path:
        return self._logs / f"{attempt.id}.jsonl"

    def _read_figures(self, attempt: Attempt) -> None:
        noted = self._figures_file(attempt)
        lines = noted.read_text().splitlines(keepends=True) if noted.exists() else []
        attempt.figures = [json.loads(line) for line in lines if line.endswith("\n")]  # a kill may cut the last one


def _conclude_interrupted(attempt: Attempt) -> None:
    if attempt.failures:
        attempt.result = FAILED
        attempt.detail = INTERRUPTED


def _seed(job: Job, records: Records) -> int | None:
    """A job keeps its seed until it passes, so that neither a repeat nor an interruption avoids a failure."""
    if "{seed}" not in job.command:
        return None
    earlier = records.of(job.name)
    if earlier and earlier[-1].result != PASSED and earlier[-1].seed:
        return earlier[-1].seed
    return random.randrange(1, 10**8)


def _say(text: str) -> None:
    print(time.strftime("%X"), text, flush=True)
