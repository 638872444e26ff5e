"""`make bench`: measures the rows of docs/reference/benchmarks.md, for our members and for the other system's.

Results go to build/bench.
"""

import argparse
import asyncio
import contextlib
import os
import platform
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench import report
from bench.builds import BUILDS, OWN_BUILD, update_compiled
from bench.clusters import etcd_release
from bench.measure import QUICK
from bench.progress import Progress
from bench.publish import FULL, note_results, read_run
from bench.report import Result
from bench.rows import PUBLISHED, STAGES, Row, Stage, chosen
from bench.runner import Runner, wanted

PEERS = sorted({row.peer for row in PUBLISHED if row.peer})
MACHINE = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description="Compare kvstore with etcd and other systems.")
    parser.add_argument("--row", default="", metavar="NAMES", help="comma-separated names or prefixes, or `readme`")
    parser.add_argument("--build", choices=[*BUILDS, "both"], default=OWN_BUILD, help="the build to measure")
    parser.add_argument("--quick", action="store_true", help="run one turn as a smoke test")
    parser.add_argument("--rounds", type=int, help=f"rounds with new servers; {Stage.rounds} for most rows")
    parser.add_argument("--turns", type=int, help=f"turns of each system in a round; {Stage.turns} for most rows")
    parser.add_argument("--seconds", type=float, help=f"the length of a turn; {Stage.seconds:g} for most rows")
    parser.add_argument("--only", choices=["kvstore", *PEERS], help="measure this system only")
    parser.add_argument("--first-round", type=int, default=1, help="its number decides the order of the systems")
    parser.add_argument("--show", type=Path, metavar="FILE", help="report on a results file without measuring")
    parser.add_argument(
        "--compare",
        type=Path,
        metavar="FILE",
        help="exit with 1 unless all intervals overlap those of that run",
    )
    parser.add_argument("--list", action="store_true", help="list the rows")
    options = parser.parse_args()
    for path in (options.show, options.compare):
        if path and not path.is_file():
            parser.error(f"{path} is not a file")
    options.builds = list(BUILDS) if options.build == "both" else [options.build]
    return options


def main() -> int:
    options = arguments()
    try:
        rows = chosen(options.row)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    if options.list:
        print("\n".join(f"{row.name:26} {row.what}" for row in rows))
        return 0
    results, is_complete = (read_run(options.show), True) if options.show else _run(options, rows)
    rows = [row for row in rows if any(one["measure"] == row.measure for one in results)]
    note_results(results)
    conclude(results, rows)
    if not is_complete:
        return 130
    if options.compare:
        table, all_overlap = report.overlaps(read_run(options.compare), results, rows)
        print(f"\n{table}")
        if not all_overlap:
            return 1
    return 1 if report.refused(results) else 0


def _stages(options: argparse.Namespace) -> dict[str, Stage]:
    changes: dict[str, Any] = {"rounds": 1, "turns": 1, "seconds": QUICK.seconds} if options.quick else {}
    changes |= {name: value for name in ("rounds", "turns", "seconds") if (value := getattr(options, name))}
    return {name: replace(stage, **changes) for name, stage in STAGES.items()}


def _run(options: argparse.Namespace, rows: list[Row]) -> tuple[list[Result], bool]:
    """Run the measurements. Returns the results, and False if the run was interrupted."""
    commit = report.commit()
    release = "" if options.only == "kvstore" else etcd_release()
    path = report.RESULTS / f"{commit}-{time.strftime('%Y%m%d-%H%M%S')}.jsonl"
    only = options.builds if options.only == "kvstore" else [options.only]
    needed = {(system, name) for system, name in wanted(rows, options.builds) if not options.only or system in only}
    results: list[Result] = []
    if "compiled" in options.builds:
        update_compiled()
    print(f"{commit} on {MACHINE}{release and ', etcd '}{release}; results go to {path}", flush=True)
    effort = QUICK if options.quick else FULL
    progress = Progress()

    def keep(turns: list[Result]) -> None:
        # The commit is read again, since each new member runs the code that is in the checkout at that moment.
        about = {"commit": report.commit(), "machine": MACHINE, "release": release}
        results.extend(about | turn for turn in turns)
        report.append(results[-len(turns) :], path.stem)

    async def measure() -> None:
        cancel_on_sigterm()
        await Runner(effort, keep, progress).run(needed, _stages(options), options.first_round - 1)

    try:
        event_loop()(measure())
    except KeyboardInterrupt, asyncio.CancelledError:
        print("\ninterrupted; the results so far are kept")
        return results, False
    finally:
        progress.end()
    return results, True


def cancel_on_sigterm() -> None:
    """Let SIGTERM cancel the current task, so that it stops its members, which have their own process sessions."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)


def event_loop() -> Any:
    """Return `uvloop.run` if uvloop is installed, and `asyncio.run` otherwise."""
    with contextlib.suppress(ImportError):
        from uvloop import run

        return run
    return asyncio.run


def conclude(results: list[Result], rows: list[Row]) -> None:
    """Print the table and the refusals."""
    if not rows:
        return
    print(f"\n{report.table(results, rows)}\n")
    if (keys := results[-1].get("effort", vars(FULL))["keys"]) != FULL.keys:
        print(f"The stores had only {keys / FULL.keys:.0%} of the keys that the rows name.")
    for text in report.refused(results):
        print(f"refused: {text}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
