"""python -m tests.jepsen.availability: measures the write outage after losing the leader, for kvstore and for etcd.

Each round runs `make jepsen` for each fault on both servers in turn, so that a slow minute of the machine affects both.
The faults last long enough to force an election. Results accumulate in tests/jepsen/recorded/availability.json by
server, commit and fault, and are written to docs/internals/fault-injection.md.
"""

from __future__ import annotations

import argparse
import json
import sys

from tests.jepsen.apart import RECORDED, HarnessFailedError, row, run, write_table
from tests.jepsen.backends import AUTO, BACKENDS
from tests.jepsen.guard import ROOT
from tests.jepsen.report import commit, quantiles
from tests.jepsen.run import SERVERS
from tests.support.releases import build_name

RESULTS = RECORDED / "availability.json"
FOLDER = ROOT / "build" / "jepsen" / "availability"
FAULTS = ("kill-leader", "isolate-leader", "pause-leader")
FAULT_SECONDS = "4,6"
SEED_FIRST = 1000  # the first round's seed; high, so that no round repeats a seed of matrix.py

Gaps = dict[str, dict[str, list[float]]]  # "server commit" -> fault -> outages in seconds


def load() -> Gaps:
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else {}


def save(gaps: Gaps) -> None:
    RECORDED.mkdir(exist_ok=True)
    lines = [
        f" {json.dumps(server)}: {{\n"
        + ",\n".join(f"  {json.dumps(fault)}: {json.dumps(found)}" for fault, found in by_fault.items())
        + "\n }"
        for server, by_fault in gaps.items()
    ]
    RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def table(gaps: Gaps) -> str:
    """Compare the most recently recorded commit of kvstore with etcd."""
    latest = [server for server in gaps if server != "etcd"][-1]
    rows = [
        f"Measured on {build_name(latest.removeprefix('kvstore '))}.\n",
        row(["fault", "server", "count", "p50", "p90", "p99", "max"]),
        row(["---", "---", *["---:"] * 5]),
    ]
    for fault in FAULTS:
        for name, server in (("kvstore", latest), ("etcd", "etcd")):
            if found := sorted(gaps.get(server, {}).get(fault, [])):
                took = quantiles(found)
                took["p90"] = found[min(len(found) - 1, len(found) * 9 // 10)]
                numbers = [f"{took['count']}", *(f"{took[which]:.2f}" for which in ("p50", "p90", "p99", "max"))]
                rows.append(row([f"`{fault}`", name, *numbers]))
    return "\n".join(rows)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.jepsen.availability",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=3, help="a round takes about eight minutes")
    parser.add_argument("--time", type=float, default=60.0, help="seconds per run")
    parser.add_argument("--backend", choices=[AUTO, *BACKENDS], default=AUTO)
    given = parser.parse_args(arguments)
    names = {server: server if server == "etcd" else f"{server} {commit()}" for server in SERVERS}
    for number in range(given.rounds):
        for fault in FAULTS:
            for server, name in names.items():
                seed = SEED_FIRST + number
                flags = {"nemesis": fault, "seed": seed, "server": server, "fault_seconds": FAULT_SECONDS}
                try:
                    report = run(FOLDER / f"{server}-{fault}", given.time, backend=given.backend, **flags)
                except HarnessFailedError as error:
                    print(f"HARNESS   {server} {fault}: {error}", flush=True)
                    return 2
                gaps = load()
                found = [one["unavailable"] for one in report["faults"]]
                gaps.setdefault(name, {}).setdefault(fault, []).extend(found)
                save(gaps)
                print(f"{fault:<16} {server:<8} {' '.join(f'{gap:.2f}' for gap in found)}", flush=True)
    print(table(load()))
    write_table("availability", table(load()))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
