"""The command line for the simulation of whole members.

    SEED                    run one seed; --trace prints every event, and --shrink minimises a failure
    FIRST..LAST             run a range of seeds, and print each failure and then the totals

For each failing seed, the command that replays it is printed. The exit code is 0 only if there was no violation.
"""

import argparse
from functools import partial
from typing import Final

from raft.testing.sim.campaign import Totals, line, play
from raft.testing.sim.shrink import read_numbers, write_numbers
from tests.sim.member.marks import ALL_MARKS, MARKS
from tests.sim.member.options import SWITCHES
from tests.sim.member.plan import SECONDS, Plan, run

HEAD: Final = f"{'ms':>11} {'':>4} {'event':<14} {'role':>6} {'applied/commit/last rev':<24} detail"
_TRACE_TAIL: Final = 40


COUNTED: Final = {
    "turns": "of the loop",
    "requests": "answered",
    "unknown": "requests of unknown outcome",
    "watches": "",
}


def main(arguments: list[str], command: str) -> int:
    """Run the simulation. `command` is the command that started this program; the printed replay commands use it."""
    options = _parser(command).parse_args(arguments)
    first, _, last = options.seeds.partition("..")
    if not last:
        return _one(options, command)
    plan_of = partial(Plan.of, seconds=options.seconds, all_features=options.all_features)
    return play(
        range(int(first), int(last) + 1),
        lambda seed: run(plan_of(seed)),
        Totals(ALL_MARKS if options.all_features else MARKS, COUNTED),
        lambda seed: _repro(command, plan_of(seed), options.seconds),
        verbose=options.verbose,
        stop=options.stop,
    )


def _parser(command: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=command, description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("seeds", nargs="?", default="1..100", help="SEED or FIRST..LAST")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of the faults in virtual time")
    parser.add_argument("--all-features", action="store_true", help="use every feature, whatever the seed says")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    parser.add_argument("--trace", action="store_true", help="print every event of one seed")
    parser.add_argument("--shrink", action="store_true", help="find the fewest faults that still fail")
    parser.add_argument("--faults", default="", help="run only the faults with these numbers, or none")
    parser.add_argument("--off", default="", help=f"switch some of these off: {','.join(SWITCHES)}")
    return parser


def _repro(command: str, plan: Plan, seconds: float) -> str:
    words = [command, str(plan.options.seed), *["--all-features"] * plan.options.all_features]
    whole = Plan.of(plan.options.seed, seconds)
    for name in plan.off:
        whole = whole.without(name)
    if seconds != SECONDS:
        words.append(f"--seconds {seconds:g}")
    if len(plan.faults) < len(whole.faults):
        words.append(f"--faults {write_numbers([fault.number for fault in plan.faults])}")
    if plan.off:
        words.append(f"--off {','.join(plan.off)}")
    return " ".join(words)


def chosen(seed: int, seconds: float, faults: str, off: str, *, all_features: bool = False) -> Plan:
    plan = Plan.of(seed, seconds, all_features=all_features)
    for name in off.split(",") if off else []:
        plan = plan.without(name)
    return plan.only(read_numbers(faults)) if faults else plan


def _one(options: argparse.Namespace, command: str) -> int:
    plan = chosen(int(options.seeds), options.seconds, options.faults, options.off, all_features=options.all_features)
    trace: list[str] = []
    outcome = run(plan, trace)
    if options.trace:
        print("\n".join([HEAD, *trace]))
    elif not outcome.ok:
        print("\n".join([HEAD, *trace[-_TRACE_TAIL:]]))
    totals = Totals(ALL_MARKS if options.all_features else MARKS, COUNTED)
    totals.add(outcome)
    print(plan.options)
    print(totals.report())
    print(line(outcome))
    if outcome.ok:
        return 0
    print(outcome.violation)
    seconds = options.seconds
    if options.shrink:
        plan, seconds = shrink(plan, seconds)
        print(f"\nshrunk to {len(plan.faults)} faults in {seconds:g} s, without {', '.join(plan.off) or 'nothing'}")
        small: list[str] = []
        print("\n".join([HEAD, *small]) if run(plan, small).ok else "\n".join([HEAD, *small[-_TRACE_TAIL:]]))
    print(f"repro: {_repro(command, plan, seconds)}")
    return 1


def shrink(plan: Plan, seconds: float) -> tuple[Plan, float]:
    """Minimise a failing plan: shorten the run, then drop whole classes of faults, then single faults."""
    seed = plan.options.seed
    kept = {fault.number for fault in plan.faults}
    while seconds > 1:
        shorter = chosen(seed, seconds * 0.7, "", ",".join(plan.off), all_features=plan.options.all_features).only(kept)
        if run(shorter).ok:
            break
        plan = shorter
        seconds = seconds * 0.7
    for name in SWITCHES:
        smaller = plan.without(name)
        if smaller.options != plan.options and not run(smaller).ok:
            plan = smaller
    for fault in plan.faults:
        smaller = plan.only({one.number for one in plan.faults if one is not fault})
        if not run(smaller).ok:
            plan = smaller
    return plan, seconds
