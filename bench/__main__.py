"""`make bench`: measures every row of docs/reference/benchmarks.md, for our members and for etcd's.

python -m bench [--row NAMES] [--quick] [--rounds N] [--seconds S] [--only SYSTEM] [--publish] [--show FILE] [--list]

Results and plots go to build/bench. Only --publish changes files in the tree.
"""

import argparse
import asyncio
import contextlib
import os
import platform
import signal
import sys
from pathlib import Path
from typing import Any

from bench import plots, report
from bench.clusters import etcd_release
from bench.measure import QUICK, Effort
from bench.progress import Progress
from bench.publish import publish
from bench.rows import LONG, Row, chosen
from bench.runner import SYSTEMS, Runner, wanted

ROUNDS = 3
MACHINE = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description="Compare a kvstore cluster with an etcd cluster.")
    parser.add_argument("--row", default="", metavar="NAMES", help="comma-separated row names or name prefixes")
    parser.add_argument("--quick", action="store_true", help="run one short round as a smoke test")
    parser.add_argument("--rounds", type=int, help=f"default {ROUNDS}")
    parser.add_argument("--seconds", type=float, help="length of each measurement window")
    parser.add_argument("--no-history", action="store_true", help="in the objects rows, keep no history, like etcd")
    parser.add_argument("--only", choices=SYSTEMS, help="measure this system only")
    parser.add_argument(
        "--publish",
        "--readme",
        action="store_true",
        help="copy the results to bench/results, and update docs/reference/benchmarks.md and README.md",
    )
    parser.add_argument("--show", type=Path, metavar="FILE", help="report on a results file without measuring")
    parser.add_argument("--list", action="store_true", help="list the rows")
    options = parser.parse_args()
    if options.publish and (options.quick or options.only):
        parser.error("--publish needs a full run of both systems, so it cannot be combined with --quick or --only")
    return options


def main() -> int:
    options = arguments()
    try:
        rows = chosen(options.row)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    if options.quick and not options.row:
        rows = [row for row in rows if row.name not in LONG]
    if options.list:
        print("\n".join(f"{row.name:16} {row.what}" for row in rows))
        return 0
    if options.show:
        conclude(report.read(options.show), rows, options)
        return 0
    name, release = report.commit(), "" if options.only == "kvstore" else etcd_release()
    print(
        f"{name} on {MACHINE}{release and ', etcd '}{release}; clients connect to the leader of each system",
        flush=True,
    )
    results: list[dict[str, Any]] = []
    interrupted = not _run(options, rows, name, release, results)
    print(f"\nresults: {report.RESULTS / f'{name}.jsonl'}")
    conclude(results, rows, options)
    if interrupted:
        return 130
    return 1 if report.refused(results) else 0


def _run(options: argparse.Namespace, rows: list[Row], name: str, release: str, results: list[dict[str, Any]]) -> bool:
    """Run the measurements and append them to `results`. Returns False if the run was interrupted."""
    effort = Effort(**{**vars(QUICK if options.quick else Effort()), "history": not options.no_history})
    if options.seconds:
        effort = Effort(**{**vars(effort), "seconds": options.seconds})
    rounds = options.rounds or (1 if options.quick else ROUNDS)
    progress = Progress()

    def keep(result: dict[str, Any]) -> None:
        if result["system"] == "etcd":
            result["release"] = release
        results.append({"commit": name, "machine": MACHINE, **result})
        report.append(results[-1:], name)

    async def measure() -> None:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        runner = Runner(effort, keep, progress)
        await runner.run(wanted(rows, options.only), rounds)

    try:
        event_loop()(measure())
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("\ninterrupted; the results so far are kept")
        return False
    finally:
        progress.end()
    return True


def event_loop() -> Any:
    """Return `uvloop.run` if uvloop is installed, and `asyncio.run` otherwise."""
    with contextlib.suppress(ImportError):
        from uvloop import run

        return run
    return asyncio.run


def conclude(results: list[dict[str, Any]], rows: list[Row], options: argparse.Namespace) -> None:
    """Print the table and the refusals, draw the plots, and publish the results if requested."""
    measured = {(one["system"], one["measure"]) for one in results}
    shown = [row for row in rows if wanted([row]) & measured]
    found = report.lines(results, shown)
    if not found:
        return
    effort = results[-1]["effort"]
    print(f"\n{report.table(found)}\n\n{report.summary(found)}")
    if not effort.items() <= vars(Effort()).items():  # an older run recorded fewer fields
        print(f"Not of full size ({', '.join(f'{name} {value:g}' for name, value in effort.items())}).")
    for text in report.refused(results):
        print(f"refused: {text}", file=sys.stderr)
    for path in [*plots.ratios(found), *plots.latencies(results, shown)]:
        print(f"plot: {path}")
    if options.publish:
        publish([one for one in results if one["measure"] in {row.measure for row in shown}])


if __name__ == "__main__":
    sys.exit(main())
