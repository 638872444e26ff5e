"""Compares the failures and read times of several clients on kvstore and on a real etcd.

    python -m tests.compat.clients [--etcd PROGRAM] [--etcdctl PROGRAM] [--times N]

The exit code is 1 if anything failed on kvstore, or if a watch took more than twice as long as on etcd to catch up on
10 MB.
"""

import argparse
import collections
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.compat.clients.programs import ask, program
from tests.compat.clients.servers import etcds, load, ours
from tests.compat.conformance.etcd import BIN
from tests.support.cluster import Cluster

READ = {"prefix": "read/", "count": 60, "size": 60_000}
WATCHED = {"prefix": "watched/", "count": 5000, "size": 2000}
ROUNDS = 5


def etcdctl(command: Path, servers: Cluster, times: int) -> dict[str, Any]:
    """Read the data with a new etcdctl process each time. Output on stderr means a retry, and counts as a failure."""
    line = [str(command), f"--endpoints={','.join(servers.endpoints)}", "get", "--prefix", READ["prefix"]]
    keys = [f"{READ['prefix']}{number:05}" for number in range(READ["count"])]
    expected = "".join(f"{key}\n{(key * READ['size'])[: READ['size']]}\n" for key in keys)
    began = time.monotonic()
    errors = collections.Counter[str]()
    for _ in range(times):
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        if done.returncode or done.stderr or done.stdout != expected:
            errors[done.stderr or "a wrong answer"] += 1
    return {"done": times - errors.total(), "seconds": time.monotonic() - began, "errors": errors}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.clients", description=__doc__.splitlines()[0])
    parser.add_argument("--etcd", type=Path, default=BIN / "etcd", help="the etcd to compare with")
    parser.add_argument("--etcdctl", type=Path, default=BIN / "etcdctl", help="the etcdctl that reads from both")
    parser.add_argument("--times", type=int, default=1000, help="how often each client reads")
    options = parser.parse_args()
    version = subprocess.run([options.etcd, "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sides = {}
        for name, start in (f"etcd {version}", lambda path: etcds(path, options.etcd)), ("kvstore", ours):
            (folder / name).mkdir()
            sides[name] = stack.enter_context(start(folder / name))
            for data in READ, WATCHED:
                load(sides[name].endpoints[0], **data)
        good = reads(sides, options.etcdctl, options.times)
        theirs, own = catch_ups(list(sides.values()))
    print(f"\nA watch catches up on 10 MB in {theirs:.3f} s with etcd and {own:.3f} s with kvstore: {own / theirs:.2f}")
    return 0 if good and own <= 2 * theirs else 1


def reads(sides: dict[str, Cluster], command: Path, times: int) -> bool:
    """Print a table row for each client, and return True if no read failed on kvstore."""
    cells = [cell for name in sides for cell in (f"{name}: failed", "seconds")]
    print(f"| {times:,} reads of 60 x 60 kB | {' | '.join(cells)} |\n|{'---|' * (len(cells) + 1)}")
    good = True
    for client in "etcdctl", "go", "grpcio", "node":
        cells = []
        for name, servers in sides.items():
            if client == "etcdctl":
                verdict = etcdctl(command, servers, times)
            else:
                how = {"check": "read", "times": times, "seconds": 60 + times}
                verdict = ask(program(client), endpoints=servers.endpoints, **how, **READ)
            errors = verdict["errors"]
            # A read that the client retried counts as done, but still leaves an error.
            cells += [f"{times - verdict['done'] or len(errors)}", f"{verdict['seconds']:.1f}"]
            if errors:
                print(f"{client} from {name}, one of its errors: {next(iter(errors))}", file=sys.stderr)
                good = good and name != "kvstore"
        print(f"| {client} | {' | '.join(cells)} |", flush=True)
    return good


def catch_ups(sides: list[Cluster]) -> list[float]:
    """Return each cluster's median time, in seconds, for a watch to catch up. The clusters take turns."""
    seconds: list[list[float]] = [[] for _ in sides]
    for _ in range(ROUNDS):
        for servers, times in zip(sides, seconds, strict=True):
            verdict = ask(program("go"), check="catch-up", endpoints=servers.endpoints[:1], **WATCHED)
            assert not verdict["errors"], verdict
            times.append(verdict["seconds"])
    return [statistics.median(times) for times in seconds]


if __name__ == "__main__":
    sys.exit(main())
