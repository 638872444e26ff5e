"""Runs jobs, several at a time where they allow it, and records their verdicts."""

import fcntl
import json
import os
import platform
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Self
from zlib import crc32

from tests.jepsen.apart import END_SECONDS
from tests.support.figures import FILE_VARIABLE
from tools.evidence.job import Job
from tools.evidence.keeper import CUT_SHORT
from tools.evidence.records import FAILED, PASSED, RELEASE, Record, Records, code_hash, read, save

KEEPER = Path(__file__).with_name("keeper.py")
LOGS = "build/evidence"
MACHINE = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"
GRACE_SECONDS = END_SECONDS + 15  # fault injection has the longest cleanup
TIME_FORMAT = "%Y%m%dT%H%M%S.%f"
POLL_SECONDS = 0.1
SETUP_FAILED = 77
NO_VERDICT = "no verdict"
INTERRUPTED = "interrupted"
# These would reach the jobs' own calls of make and pytest, and change what they run.
NOT_INHERITED = ("MAKEFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "ARGS", "ROW", "CI", "PYTEST_ADDOPTS")


@dataclass
class Running:
    job: Job
    record: Record
    keeper: subprocess.Popen[bytes]
    began: float
    has_timed_out: bool = False


class Runner:
    def __init__(self, root: Path, folder: Path, slots: int) -> None:
        self._root = root
        self._folder = folder
        self._slots = slots
        self._running: list[Running] = []
        self._earlier: Records = {}  # the verdicts on this code before this run

    def __enter__(self) -> Self:
        """Wait until no other run uses the checkout. Keepers inherit the lock, so it outlasts a killed runner."""
        (self._root / LOGS).mkdir(parents=True, exist_ok=True)
        self._lock = (self._root / LOGS / "lock").open("w")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("waiting for the other run in this checkout to end", flush=True)
            fcntl.flock(self._lock, fcntl.LOCK_EX)
        return self

    def __exit__(self, *_: object) -> None:
        for running in self._running:
            _say(f"{running.job.name}: stopping, with up to {GRACE_SECONDS:g} s to clean up")
            running.keeper.stdin.close()
        for running in list(self._running):
            running.keeper.wait()
            self._finish(running)
        self._lock.close()

    def run(self, jobs: list[Job]) -> None:
        # A job that is repeated must pass again, even if this run ends before the job has a verdict.
        code = code_hash(self._root)
        self._earlier = {job: record for job, record in read(self._folder).items() if record.code.startswith(code)}
        for job in jobs:
            if job.name in self._earlier and self._earlier[job.name].result == PASSED:
                save(self._folder, replace(self._earlier[job.name], code=f"{code} before a repeat"))

        waiting = list(jobs)
        while waiting or self._running:
            while waiting and self._has_room(waiting[0]):
                self._start(waiting.pop(0))
            time.sleep(POLL_SECONDS)
            for running in list(self._running):
                if running.keeper.poll() is not None:
                    self._finish(running)
                elif time.monotonic() - running.began > running.job.seconds_max:
                    running.has_timed_out = True
                    running.keeper.stdin.close()
                elif not running.record.failures:
                    self._read_figures(running)
                    if running.record.failures:  # the record must have the failure even if the runner is killed
                        save(self._folder, running.record)

    def _has_room(self, job: Job) -> bool:
        if not self._running:
            return True
        jobs = [job, *(running.job for running in self._running)]
        return not any(job.is_alone for job in jobs) and sum(job.slots for job in jobs) <= self._slots

    def _start(self, job: Job) -> None:
        if missing := job.missing():
            needs = ", ".join(f"{need} ({reason})" for need, reason in missing.items())
            _say(f"{job.name}: {NO_VERDICT}, needs {needs}")
            return
        began = datetime.now(UTC).strftime(TIME_FORMAT)[:-3]
        record = Record(job.name, RELEASE, code_hash(self._root), MACHINE, began, _seed(job), detail=INTERRUPTED)
        if earlier := self._earlier.get(job.name):
            record.has_failed_before = earlier.result == FAILED or earlier.has_failed_before

        command = job.command.replace("{seed}", str(record.seed))
        _say(f"{job.name}, about {job.minutes:g} min: {command}")
        if job.setup:  # jobs may share their tools, hence the lock
            command = f"flock {LOGS}/setup {job.setup} || exit {SETUP_FAILED}\n{command}"
        environment = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
        environment |= {FILE_VARIABLE: str(self._root / _file(record, "jsonl")), "PYTHONUNBUFFERED": "1"}
        with (self._root / _file(record, "log")).open("w") as log:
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
        self._running.append(Running(job, record, keeper, time.monotonic()))

    def _finish(self, running: Running) -> None:
        running.keeper.stdin.close()
        self._read_figures(running)
        record = running.record
        record.result, record.detail = _outcome(running)
        if code_hash(self._root) != record.code:
            record.code += " and later"
        if record.result != NO_VERDICT:
            save(self._folder, record)
        self._running.remove(running)
        detail = f" ({record.detail})" if record.detail else ""
        _say(f"{record.job}: {record.result}{detail} after {record.seconds / 60:.1f} min; {_file(record, 'log')}")

    def _read_figures(self, running: Running) -> None:
        noted = self._root / _file(running.record, "jsonl")
        lines = noted.read_text().splitlines(keepends=True) if noted.exists() else []
        running.record.figures = [json.loads(line) for line in lines if line.endswith("\n")]  # the last may be cut
        running.record.seconds = round(time.monotonic() - running.began, 1)


def _outcome(running: Running) -> tuple[str, str]:
    """Return the result of a job whose keeper has exited, and its detail."""
    code = running.keeper.returncode
    has_failures = bool(running.record.failures)
    if running.has_timed_out:
        return FAILED, "timed out"
    if code == CUT_SHORT:
        return FAILED if has_failures else NO_VERDICT, INTERRUPTED
    if code == SETUP_FAILED and running.job.setup and not has_failures:
        return NO_VERDICT, f"`{running.job.setup}` failed"
    if code or has_failures:
        return FAILED, f"exit code {code}"
    if left_out := [figure["missing"] for figure in running.record.figures if "missing" in figure]:
        return NO_VERDICT, f"left out {', '.join(left_out)}"
    return PASSED, ""


def _seed(job: Job) -> int | None:
    """Each release has new seeds. Within a release, neither a repeat nor an interruption can avoid a failure."""
    return 1 + crc32(f"{RELEASE} {job.name}".encode()) % 10**8 if "{seed}" in job.command else None


def _file(record: Record, suffix: str) -> str:
    return f"{LOGS}/{record.job}@{record.began}.{suffix}"


def _say(text: str) -> None:
    print(time.strftime("%X"), text, flush=True)
