"""Time each feature of the key-value store through each interface, beside etcd. bench/README.md has the method."""

import argparse
import asyncio
import os
import re
import sys
import time
from pathlib import Path

from bench import report
from bench.__main__ import MACHINE, cancel_on_sigterm
from bench.builds import OWN_BUILD
from bench.clusters import etcd_release
from bench.report import Result
from bench.wide import runner
from bench.wide.report import Run
from bench.wide.rows import KEYS, Row, chosen
from bench.wide.sides import System
from tests.support.figures import note


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.wide", description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="a regular expression that selects rows by name")
    parser.add_argument(
        "--build",
        default=OWN_BUILD,
        metavar="BUILDS",
        help="comma-separated: plain, compiled, OTHER or OTHER:compiled, where OTHER is a checkout or a commit",
    )
    parser.add_argument("--no-etcd", action="store_true", help="time only the builds")
    parser.add_argument("--keys", type=int, choices=[1000, 10_000, KEYS], default=KEYS, help="the store's size")
    parser.add_argument("--turns", type=int, default=4, help="of each system in a row; long steps get half as many")
    parser.add_argument("--seconds", type=float, default=0.06, help="the length of a turn")
    parser.add_argument("--list", action="store_true", help="list the rows")
    parser.add_argument("--show", type=Path, metavar="FILE", help="report on a results file without measuring")
    options = parser.parse_args()
    try:
        options.rows = chosen(options.pattern, options.keys)
    except re.error as error:
        parser.error(f"{options.pattern} is not a regular expression: {error}")
    if not options.rows:
        parser.error(f"no row matches {options.pattern}; --list shows their names")
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    if options.show and not options.show.is_file():
        parser.error(f"{options.show} is not a file")
    return options


def measure(options: argparse.Namespace, results: list[Result]) -> None:
    try:
        systems = [System.build(name) for name in dict.fromkeys(options.build.split(","))]
    except OSError as error:
        sys.exit(f"--build: {error}")
    # An installed program has bytecode, without which compiling would be most of kvctl's start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(report.RESULTS / "bytecode")
    os.environ.pop("PYTHONUNBUFFERED", None)  # it would change how kvctl writes its output
    commit = report.commit()
    about = f"{commit} on {MACHINE}, {options.keys:,} keys"
    if not options.no_etcd and any(row.has_peer for row in options.rows):
        systems.insert(0, System.etcd())
        about += f", etcd {etcd_release(str(systems[0].folder / 'etcd'))}"
    name = f"wide-{commit}-{time.strftime('%Y%m%d-%H%M%S')}"
    print(f"{about}; results go to {report.RESULTS / name}.jsonl", flush=True)

    def keep(result: Result) -> None:
        results.append(result)
        report.append([result], name)
        print(Run.of([result]).line(Row(**result["row"])), file=sys.stderr, flush=True)

    async def run() -> None:
        cancel_on_sigterm()
        await runner.run(systems, options.rows, runner.Plan(options.keys, options.turns, options.seconds), keep)

    asyncio.run(run())


def main() -> int:
    options = arguments()
    if options.list:
        print("\n".join(f"{row.name:36} {row.title}" for row in options.rows))
        return 0
    results: list[Result] = []
    code = 0
    try:
        if options.show:
            results = report.read(options.show)
        else:
            measure(options, results)
    except KeyboardInterrupt, asyncio.CancelledError:
        code = 130

    run = Run.of(results)
    print("", *filter(None, [run.table(), run.summary(), run.scaling()]), sep="\n\n")
    for refusal in run.refusals():
        print(f"refused: {refusal}", file=sys.stderr)
        code = code or 1
    if not code:
        for result in results:
            note(**result)
    return code


if __name__ == "__main__":
    sys.exit(main())
