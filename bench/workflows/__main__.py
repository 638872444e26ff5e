"""`make bench WHAT=workflows`: measures durable workflows. bench/README.md has the method."""

import argparse
import sys
from dataclasses import replace
from typing import Final

from bench.__main__ import event_loop
from bench.external import NotInstalledError
from bench.measure import QUICK, Effort, RefusedError
from bench.turns import TURN
from bench.workflows import race, suspended

PARTS: Final = ("rates", "kill", "sleeping", "replay", "fan-in")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.workflows", description="Measure durable workflows.")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to measure")
    parser.add_argument("--systems", nargs="+", choices=race.SYSTEMS, default=race.SYSTEMS, help="for rates and kill")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of the rates")
    parser.add_argument("--seconds", type=float, default=1.5, help="the time for which runs are started for a rate")
    parser.add_argument("--limit", type=float, default=40.0, help="seconds to wait for a run to resume after a kill")
    parser.add_argument("--runs", type=int, default=100_000, help="the number of sleeping runs")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test")
    if parser.parse_args().quick:
        parser.set_defaults(rounds=1, seconds=0.5, limit=5.0, runs=2000)
    return parser.parse_args()


async def measure(options: argparse.Namespace) -> None:
    names = [name for name in race.SYSTEMS if name in options.systems]
    if "rates" in options.only:
        await race.compare_rates(names, options.rounds, options.seconds)
    if "kill" in options.only:
        await race.compare_takeovers(names, options.limit)
    if "sleeping" in options.only:
        effort = replace(QUICK if options.quick else Effort(), **TURN)
        await suspended.sleeping(options.runs, effort, 8 if options.quick else 60)
    if "replay" in options.only:
        await suspended.replay((100, 1000), 3 if options.quick else 15)
    if "fan-in" in options.only:
        await suspended.fan_in((10, 100) if options.quick else (100, 1000), options.rounds)


def main() -> int:
    try:
        event_loop()(measure(parse()))
    except (NotInstalledError, RefusedError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
