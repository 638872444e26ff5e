"""`make bench WHAT=workflows`: measures durable workflows.

    make bench WHAT=workflows TEMPORAL=/path/to/temporal       all five parts, in about ten minutes
    make bench WHAT=workflows ARGS="--only sleeping replay"    some of the parts

- rates: Runs per second with 1 and 10 steps, beside all peers.
- kill: The time until another worker starts the step of a killed one, for up to 40 s (`--limit`).
- sleeping: Memory with up to 100,000 sleeping runs, and their cost to put-50.
- replay: The time from a signal to the result, for a suspended run with 100 or 1,000 recorded steps.
- fan-in: The worker's CPU time per child, for 100 or 1,000 children that complete one at a time.

The parts `rates` and `kill` need Postgres, and the program `temporal` (conda-forge: `temporalio-cli`).

Each system has one worker process and one process for the callers, both on uvloop. All servers are on loopback and on
the same disk, and sync each commit. Only kvstore replicates. The polling intervals and Absurd's connections are the
fastest of the few settings that were tried.

- kvstore: Three members. The worker has `--concurrency 50` for 50 runs at once.
- Postgres 15: `fsync` and `synchronous_commit` are on, and `shared_buffers` is 256 MB.
- dbos-in-process: DBOS 3.9 with pools of 50 connections. The callers call the workflow themselves, without a queue or
  a worker. The 50 callers are threads in two processes.
- dbos: The callers enqueue the runs for a worker. The queue and the results are polled every 10 ms for one run, and
  every 50 ms for 50. The default is 1 s.
- absurd: Absurd 0.5.1 with its asynchronous client. For one run, each process has one connection and polls every
  millisecond. For 50, each has five connections and polls every 25 ms. By default, a worker polls every 250 ms.
- temporal: The development server 1.31 on a SQLite file with `journal_mode=WAL` and `synchronous=FULL`, and the SDK
  1.38 without its sandbox. A step is an activity with eager execution. This server is not built for speed, so its
  figures say little about a production cluster.

In the part `kill`, one of two workers with default settings gets `kill -9` during a step. After the kill, kvstore
waits 2 s for the worker to reconnect. DBOS waits for the worker to restart; its separate service Conductor, which
reassigns runs, was not used. Absurd waits for the claim to expire, by default after 120 s, and Temporal for the
activity's timeout, here 10 s. Shorter timeouts make both resume sooner, but longer steps must then send heartbeats.

Sleeping runs are only rows in the store.
"""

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
