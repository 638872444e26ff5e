"""The command line of the simulator.

    SEED                    run one seed; --trace prints every event, --shrink makes a failure small
    FIRST..LAST             run a range; prints each failure, then the sums
    --seeds FILE            run the seeds in a file: one in each line, and `#` begins a comment
    exhaustive              try every run of three nodes within narrow bounds

For each failing seed it prints the command that replays it. The exit code is 0 only when nothing was violated.
"""

import argparse
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.sim.raft.campaign import Totals, line, play
from tests.sim.raft.exhaustive import Violation, run_all
from tests.sim.raft.marks import MARKS
from tests.sim.raft.options import SWITCHES
from tests.sim.raft.plan import SECONDS, Outcome, Plan, run
from tests.sim.raft.shrink import Shrinker, chosen, replay_arguments
from tests.sim.raft.trace import HEAD, Trace

EXHAUSTIVE: Final = "exhaustive"
_TRACE_TAIL: Final = 40  # how many of the last events of a failing run are shown


COUNTED: Final = {"events": "", "answered": "requests", "unknown": "requests, lost with their node"}


def main(arguments: list[str], command: str) -> int:
    """Run the simulator. `command` is the command line prefix to print in the instructions for replaying a failure."""
    options = _parser(command).parse_args(arguments)
    if options.seeds == EXHAUSTIVE:
        return _exhaustive()
    if options.shrink or options.trace or _is_one(options.seeds):
        return _one(options, command)
    return play(
        _seeds(options),
        lambda seed: run(Plan.of(seed, options.seconds)),
        Totals(MARKS, COUNTED),
        lambda seed: _repro(command, str(seed), options.seconds),
        verbose=options.verbose,
        stop=options.stop,
    )


def _exhaustive() -> int:
    try:
        for found in run_all():
            print(found, flush=True)
    except Violation as violation:
        print(violation)
        return 1
    return 0


def _parser(command: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=command, description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("seeds", nargs="?", default="1..200", help=f"SEED or FIRST..LAST or {EXHAUSTIVE}")
    parser.add_argument("--seeds", dest="file", type=Path, help="run the seeds in this file")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="how long there are faults, in virtual time")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    parser.add_argument("--trace", action="store_true", help="print every event of one seed")
    parser.add_argument("--shrink", action="store_true", help="find few faults and requests that still fail")
    parser.add_argument("--until", type=float, default=0.0, help="stop faults and requests after so many seconds")
    parser.add_argument("--faults", default="", help="run only the faults with these numbers, or none")
    parser.add_argument("--requests", default="", help="run only the requests with these numbers, or none")
    parser.add_argument("--salt", type=int, default=0, help="use other random numbers with the same schedule")
    parser.add_argument("--off", default="", help=f"switch some of these off: {','.join(SWITCHES)}")
    return parser


def _is_one(text: str) -> bool:
    return text.isdigit()


def _seeds(options: argparse.Namespace) -> Iterable[int]:
    if options.file is not None:
        texts = [text.split("#")[0].strip() for text in options.file.read_text().splitlines()]
        return [int(text) for text in texts if text]
    first, _, last = options.seeds.partition("..")
    return range(int(first), int(last or first) + 1)


def _repro(command: str, arguments: str, seconds: float) -> str:
    return f"{command} {arguments}" + ("" if seconds == SECONDS else f" --seconds {seconds:g}")


def _one(options: argparse.Namespace, command: str) -> int:
    plan = chosen(
        int(options.seeds),
        options.seconds,
        until=options.until,
        faults=options.faults,
        requests=options.requests,
        off=options.off,
        salt=options.salt,
    )
    trace = Trace()
    outcome = run(plan, trace)
    if options.trace:
        print("\n".join([HEAD, *trace.lines]))
    elif not outcome.ok:
        print("\n".join([HEAD, *trace.lines[-_TRACE_TAIL:]]))
    totals = Totals(MARKS, COUNTED)
    totals.add(outcome)
    print(plan.options)
    print(totals.report())
    print(line(outcome))
    if outcome.ok:
        if options.shrink:
            print("nothing to shrink")
        return 0
    print(outcome.violation)
    if options.shrink:
        _shrink(plan, outcome, command)
    else:
        print(f"repro: {_repro(command, replay_arguments(plan), options.seconds)}")
    return 1


def _shrink(plan: Plan, outcome: Outcome, command: str) -> None:
    shrinker = Shrinker(plan, outcome)
    small = shrinker.shrink()
    trace = Trace()
    run(small, trace)
    print(f"\nshrunk in {shrinker.runs} runs: {len(small.faults)} faults, {len(small.requests)} requests")
    print("\n".join([HEAD, *trace.lines]))
    print(shrinker.outcome.violation)
    print(f"repro: {command} {replay_arguments(small)}")
