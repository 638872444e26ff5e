"""Records logs, and compares the states that two builds compute from them."""

import json
import os
import subprocess
import sys
from contextlib import closing
from functools import cache
from pathlib import Path

from tests.support.builds import ROOT, build_of
from tests.support.releases import previous_release

STATE_TESTS = "tests/kvstore/state"


def record(logs, *tests):
    """Run these tests, and write the logs that they apply into the file `logs`."""
    command = [sys.executable, "-m", "pytest", "-p", "tests.properties.levels.recording", "-m", "not long", *tests]
    environment = os.environ | {"RECORDED_LOGS": str(logs)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def replays(build, logs, level):
    """Yield the name and the hashes of each log."""
    command = [sys.executable, "-B", Path(__file__).with_name("replay.py"), logs, str(level)]
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(build)}, stdout=subprocess.PIPE) as process:
        try:
            yield from map(json.loads, process.stdout)
            assert process.wait() == 0
        finally:
            process.kill()


@cache
def released_replays(logs, level):
    return list(replays(build_of(previous_release()), logs, level))


def first_difference(build, logs, level):
    """Return the name of a log from which `build` computes another state than the previous release does, or None."""
    with closing(replays(build, logs, level)) as results:
        for (name, released), (_, hashes) in zip(released_replays(logs, level), results, strict=True):
            if hashes[: len(released)] != released:
                return name
    return None
