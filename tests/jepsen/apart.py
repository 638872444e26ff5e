"""Helpers for commands that repeat `make jepsen`, each time in a subprocess."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from tests.jepsen.guard import ROOT

CHECK_SECONDS = 900.0  # the time that a run may take in addition to its time under faults
POLL_SECONDS = 0.1
END_SECONDS = 60.0  # how long an interrupted run may take to clean up


class HarnessFailedError(Exception):
    """The harness itself failed, so the run produced no verdict about the members."""


def run(out: Path, seconds: float, stop: threading.Event | None = None, **flags: object) -> dict[str, Any]:
    """Run tests.jepsen with `flags` as its options, and return its report. Its output goes to `out`/verdicts.txt.

    On an interruption, or when another thread sets `stop`, the run is stopped and cleans up before this raises.
    """
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    command = [sys.executable, "-m", "tests.jepsen", f"--time={seconds:.0f}", f"--out={out}"]
    for name, value in flags.items():
        option = f"--{name.replace('_', '-')}"
        if value is not False:
            command.append(option if value is True else f"{option}={value}")
    with (out / "verdicts.txt").open("w") as said:
        # Use a new session. Otherwise Ctrl-C would signal the run twice, and the second signal would abort its cleanup.
        process = subprocess.Popen(command, stdout=said, stderr=said, cwd=ROOT, start_new_session=True)
        stop = stop or threading.Event()
        deadline = time.monotonic() + seconds + CHECK_SECONDS
        try:
            while (code := process.poll()) is None:
                if stop.wait(POLL_SECONDS):
                    raise HarnessFailedError("stopped")
                if time.monotonic() > deadline:
                    raise HarnessFailedError(f"no end after {seconds + CHECK_SECONDS:.0f} s")
        finally:
            _end(process)
    reports = list(out.glob("*/report.json"))
    if code not in {0, 1} or not reports:  # an uncaught exception also exits with 1, but leaves no report
        verdicts = (out / "verdicts.txt").read_text()
        reason = verdicts.partition("HARNESS")[2].strip()[:500] or verdicts[-500:]
        raise HarnessFailedError(f"exit code {code}: {reason}")
    (report,) = reports
    found: dict[str, Any] = json.loads(report.read_text())
    return found


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_SECONDS)
        process.kill()
        process.wait()


def row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"
