"""`make bench`: measures every row of docs/reference/benchmarks.md, for our members and for etcd's.

python -m bench [--row NAMES] [--quick] [--rounds N] [--seconds S] [--only SYSTEM] [--readme] [--show FILE] [--list]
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
from bench.rows import LONG, Row, chosen
from bench.runner import SYSTEMS, Runner, wanted
from tools.pages import filled

ROUNDS = 3


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description="our members beside etcd's, row by row")
    parser.add_argument("--row", default="", metavar="NAMES", help="one row, a list a,b, or how their names begin")
    parser.add_argument("--quick", action="store_true", help="one short round, only to see that it works")
    parser.add_argument("--rounds", type=int, help=f"default {ROUNDS}")
    parser.add_argument("--seconds", type=float, help="of each window")
    parser.add_argument("--only", choices=SYSTEMS, help="measure this system only")
    parser.add_argument(
        "--readme", action="store_true", help="write the tables into docs/reference/benchmarks.md and README.md"
    )
    parser.add_argument("--show", type=Path, metavar="FILE", help="show the table and plots of these results instead")
    parser.add_argument("--list", action="store_true", help="list the rows")
    return parser.parse_args()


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
    machine = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"
    if options.show:
        conclude(report.read(options.show), rows, options, f"{options.show.stem} on {machine}")
        return 0
    name, release = report.commit(), "" if options.only == "kvstore" else etcd_release()
    print(
        f"{name} on {machine}{release and ', etcd '}{release}; connections go to the leader, of both systems",
        flush=True,
    )
    results: list[dict[str, Any]] = []
    interrupted = not _run(options, rows, name, release, results)
    print(f"\nresults: {report.RESULTS / f'{name}.jsonl'}")
    conclude(results, rows, options, f"{name} on {machine}")
    if interrupted:
        return 130
    return 1 if report.refused(results) else 0


def _run(options: argparse.Namespace, rows: list[Row], name: str, release: str, results: list[dict[str, Any]]) -> bool:
    """Fills `results`; false when it was interrupted."""
    effort = QUICK if options.quick else Effort()
    if options.seconds:
        effort = Effort(**{**vars(effort), "seconds": options.seconds})
    rounds = options.rounds or (1 if options.quick else ROUNDS)
    progress = Progress()

    def keep(result: dict[str, Any]) -> None:
        if result["system"] == "etcd":
            result["release"] = release
        results.append(result)
        report.append([{"commit": name, **result}], name)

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
    """uvloop's run where it is installed."""
    with contextlib.suppress(ImportError):
        from uvloop import run

        return run
    return asyncio.run


def conclude(results: list[dict[str, Any]], rows: list[Row], options: argparse.Namespace, where: str) -> None:
    """Prints the table and refusals, draws the plots, and writes the pages if that is asked for."""
    measured = {(one["system"], one["measure"]) for one in results}
    shown = [row for row in rows if wanted([row]) & measured]
    found = report.lines(results, shown)
    if not found:
        return
    effort, release = results[-1]["effort"], report.release(results)
    print(f"\n{report.table(found)}\n\n{report.summary(found)}")
    if not effort.items() <= vars(Effort()).items():  # an older run has fewer
        print(f"Not of full size ({', '.join(f'{name} {value:g}' for name, value in effort.items())}).")
    for text in report.refused(results):
        print(f"refused: {text}", file=sys.stderr)
    drawn = [*plots.ratios(found, release), *plots.latencies(results, shown)]
    for path in drawn:
        print(f"plot: {path}")
    if options.readme:
        medians = f"Medians of up to {max(one['round'] for one in results) + 1} rounds at {where}, etcd {release}."
        images = [f"![{path.stem}](../{path.relative_to(report.ROOT)})" for path in drawn]
        whole = "\n\n".join([report.table(found), f"{report.summary(found)} {medians}", *images])
        report.PAGE.write_text(filled(report.PAGE, "bench", whole))
        if {row.name for row in shown} >= report.HEADLINES.keys():  # a run of some rows leaves the README as it is
            report.README.write_text(filled(report.README, "bench", f"{report.headline(found, release)}\n\n{medians}"))


if __name__ == "__main__":
    sys.exit(main())
