"""Records and saves logs, and compares the states that two builds compute from them.

A log is a tuple of the data of its entries. `logs` is a dict from each log to the name of its test.
"""

import json
import lzma
import os
import pickle
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

from kvstore.pb.command_pb2 import RequestBatch
from kvstore.store.state.command import decode_batch
from tests.support.builds import ROOT, build_of, git
from tests.support.releases import previous_release

SAVED = Path(__file__).with_name("logs.json.xz")


def record(*tests):
    """Run these tests, and return the logs that they apply."""
    command = [sys.executable, "-m", "pytest", "-p", "tests.sim.properties.levels.recording", "-m", "not long", *tests]
    with tempfile.NamedTemporaryFile() as file:
        subprocess.run(command, cwd=ROOT, env=os.environ | {"RECORDED_LOGS": file.name}, check=True)
        return pickle.load(file)


def saved_logs():
    """Return a dict from each saved log to its test and its level."""
    rows = json.loads(lzma.decompress(SAVED.read_bytes()))
    return {tuple(map(bytes.fromhex, log)): (test, level) for test, level, log in rows}


def save(logs):
    rows = [(test, level, [data.hex() for data in log]) for log, (test, level) in logs.items()]
    SAVED.write_bytes(lzma.compress(json.dumps(rows).encode()))


def released_level():
    return runpy.run_path(build_of(previous_release()) / "kvstore/common/levels.py")["NEWEST"]


def at_level(log, level):
    """Return variants of the log: one begins at `level`, and one, if the log has an upgrade, rises to it."""
    entries = []
    has_upgrade = False
    for data in log:
        batch = decode_batch(data)
        raises = [request.feature_level for request in batch.requests if request.HasField("feature_level")]
        for request in raises:
            request.level = min(request.level, level)
            has_upgrade |= bool(entries)
        entries.append(batch.SerializeToString() if raises else data)

    first = RequestBatch(format=batch.format, time=decode_batch(log[0]).time)
    first.requests.add(member=2**63, boot=1, sequence=1, feature_level={"level": level})
    from_the_start = (first.SerializeToString(), *entries)
    return [from_the_start, tuple(entries)] if has_upgrade else [from_the_start]


def released_script():
    release = previous_release()
    paths = git("ls-tree", "-r", "--name-only", "--full-tree", release, "tests").stdout.split()
    (path,) = (path for path in paths if path.endswith("/levels/replay.py"))
    return git("show", f"{release}:{path}").stdout


def replays(build, logs):
    """Return the hashes that `build` computes from each log, with its own copy of replay.py."""
    script = Path(__file__).with_name("replay.py").read_text() if build == ROOT else released_script()
    command = [sys.executable, "-P", "-c", script]  # -P keeps the current directory out of the import path
    environment = os.environ | {"PYTHONPATH": str(build)}
    return json.loads(subprocess.check_output(command, env=environment, input=pickle.dumps(logs)))


def agree(hashes, expected):
    return hashes[: len(expected)] == expected  # a later build may apply an entry at which the earlier one stops


def differences(build, logs):
    """Return the names of the logs from which `build` computes something else than the previous release does."""
    results = zip(logs.values(), replays(build, logs), replays(build_of(previous_release()), logs), strict=True)
    return [name for name, hashes, released in results if not agree(hashes, released)]
