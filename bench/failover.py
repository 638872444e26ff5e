"""`make bench WHAT=failover`: measures the write outage during a leader change, for kvstore and for etcd.

    python -m bench.failover [--rounds N] [--only kvstore|etcd]

    planned   Maintenance.MoveLeader to another member
    kill -9   of the leader's process

Both systems have the same settings and take turns, so that a slow minute of the machine affects both.
"""

import argparse
import asyncio
import contextlib
import os
import statistics
import time
from typing import Any

from bench import report
from bench.clusters import ELECTION_MS, HEARTBEAT_MS, cluster, etcd_release
from bench.leader_change import EVENTS, change
from bench.messages import Keys


def table(rows: list[dict[str, Any]]) -> str:
    """Return a table of the median and the longest write outage of both systems."""
    lines = [
        "| no write goes through for, ms | kvstore median | longest | etcd median | longest | etcd / kvstore |",
        "|---|---|---|---|---|---|",
    ]
    for event in EVENTS:
        cells = [event]
        medians = []
        for system in ("kvstore", "etcd"):
            gaps = [row["gap_ms"] for row in rows if row["system"] == system and row["event"] == event]
            cells += [f"{statistics.median(gaps):.0f}", f"{max(gaps):.0f}"] if gaps else ["-", "-"]
            medians += [statistics.median(gaps)] if gaps else []
        cells.append(f"{medians[1] / medians[0]:.2f}" if len(medians) == 2 else "-")
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


async def main(rounds: int, systems: list[str]) -> list[dict[str, Any]]:
    rows = []
    async with contextlib.AsyncExitStack() as stack:
        clusters = {name: await stack.enter_async_context(cluster(name)) for name in systems}
        leaders = {name: leader for name, (_, leader) in clusters.items()}
        keys = Keys(b"failover/")
        for number in range(rounds):
            for event in EVENTS:
                for name, (members, _) in clusters.items():
                    leaders[name], row = await change(members, leaders[name], event, keys)
                    rows.append({"bench": "failover", "system": name, "round": number, "time": time.time(), **row})
                    print(
                        f"round {number + 1:3} {name:8} {event:8} {row['gap_ms']:7.0f} ms"
                        f"  ({row['answered']} answered, failed by status: {row['failed'] or 'none'})",
                        flush=True,
                    )
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.failover", description="Measure the outage at a leader change.")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", choices=["kvstore", "etcd"], help="measure this system only")
    options = parser.parse_args()
    commit = report.commit()
    print(
        f"{commit}, {os.cpu_count()} cores, heartbeat {HEARTBEAT_MS} ms, election timeout {ELECTION_MS} ms, "
        f"etcd {etcd_release()}"
    )
    found = asyncio.run(main(options.rounds, [options.only] if options.only else ["etcd", "kvstore"]))
    path = report.append(found, f"{commit}-failover")
    print(f"\n{table(found)}\n\nrows: {path}")
