"""python -m tests.jepsen.availability: measures the write outage after losing the leader, for kvstore and for etcd.

Each round runs `make jepsen` for each fault on both servers in turn, so that a slow minute of the machine affects both.
The faults last long enough to force an election. The exit code is 1 if kvstore does not pass a verdict.
"""

from __future__ import annotations

import argparse
import sys
from typing import Any

from tests.jepsen.apart import HarnessFailedError, row, run
from tests.jepsen.backends import AUTO, BACKENDS
from tests.jepsen.guard import ROOT
from tests.jepsen.report import quantiles
from tests.jepsen.run import SERVERS
from tests.jepsen.verdicts import PASS
from tests.support.figures import note, note_failure

FOLDER = ROOT / "build" / "jepsen" / "availability"
FAULTS = ("kill-leader", "isolate-leader", "pause-leader")
FAULT_SECONDS = "4,6"


def table(runs: list[dict[str, Any]]) -> str:
    rows = [
        row(["fault", "server", "count", "p50", "p90", "p99", "max"]),
        row(["---", "---", *["---:"] * 5]),
    ]
    for fault in FAULTS:
        for server in SERVERS:
            gaps = [gap for run in runs if (run["server"], run["fault"]) == (server, fault) for gap in run["gaps"]]
            if found := sorted(gaps):
                took = quantiles(found)
                took["p90"] = found[min(len(found) - 1, len(found) * 9 // 10)]
                numbers = [f"{took['count']}", *(f"{took[which]:.2f}" for which in ("p50", "p90", "p99", "max"))]
                rows.append(row([f"`{fault}`", server, *numbers]))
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
    parser.add_argument("--seed", type=int, default=1000, help="of the first round")
    given = parser.parse_args(arguments)
    runs = []
    code = 0
    for number in range(given.rounds):
        for fault in FAULTS:
            for server in SERVERS:
                seed = given.seed + number
                flags = {"nemesis": fault, "seed": seed, "server": server, "fault_seconds": FAULT_SECONDS}
                out = FOLDER / f"{server}-{fault}-{seed}"
                try:
                    report = run(out, given.time, backend=given.backend, **flags)
                except HarnessFailedError as error:
                    print(f"HARNESS   {server} {fault}: {error}", flush=True)
                    return 2
                found = [one["unavailable"] for one in report["faults"]]
                runs.append({"server": server, "fault": fault, "gaps": found})
                note(**runs[-1])
                print(f"{fault:<16} {server:<8} {' '.join(f'{gap:.2f}' for gap in found)}", flush=True)
                failed = [verdict["name"] for verdict in report["verdicts"] if verdict["result"] != PASS]
                if failed and server == "kvstore":
                    print(f"FAIL      {', '.join(failed)} ({out})", flush=True)
                    note_failure(f"{fault}, seed {seed}: {', '.join(failed)}")
                    code = 1
    print(table(runs))
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
