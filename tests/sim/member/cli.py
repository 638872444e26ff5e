"""Simulates the whole product. The exit code is 0 only if there was no violation.

SEED                    run one seed; --trace prints every event, and --shrink minimises a failure
FIRST..LAST             run a range of seeds, and print each failure and then the totals
"""

import argparse
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from typing import Final

from tests.sim.member.marks import MARKS
from tests.sim.member.plan import KINDS, SECONDS, WORKLOADS, Plan, run
from tests.sim.member.restarts.workload import HARMLESS, Restarts
from tests.sim.raft.campaign import Totals, line, play
from tests.sim.raft.shrink import read_numbers, write_numbers

COMMAND: Final = ".venv/bin/python -m tests.sim.member"
HEAD: Final = f"{'ms':>11} {'':>4} {'event':<14} {'role':>6} {'applied/commit/last rev':<24} detail"
_TRACE_TAIL: Final = 40


def main(arguments: list[str]) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    first, _, last = options.seeds.partition("..")
    if not (first + last).isdecimal() or int(last or first) < int(first):
        parser.error(f"{options.seeds} is neither SEED nor FIRST..LAST")
    if Restarts.name in options.workloads and (len(options.workloads) > 1 or set(options.on) - HARMLESS):
        parser.error(f"the workload {Restarts.name} runs alone, and with no more than {', '.join(sorted(HARMLESS))}")
    required = set(options.on).union(*(WORKLOADS[name].requires for name in options.workloads))
    for name in options.workloads:
        if conflicts := required & WORKLOADS[name].excludes:
            parser.error(f"the workload {name} cannot run with {min(conflicts)}")

    def plan_of(seed: int) -> Plan:
        plan = Plan.of(seed, options.seconds, options.workloads, options.on, options.off)
        return replace(plan, skipped=frozenset(options.skip))

    if not last:
        return _one(plan_of(int(first)), options)
    return play(
        range(int(first), int(last) + 1),
        lambda seed: run(plan_of(seed)),
        new_totals(options.workloads),
        lambda seed: repro(plan_of(seed)),
        verbose=options.verbose,
        stop=options.stop,
    )


def new_totals(workloads: Collection[str] = ()) -> Totals:
    marks = [mark for name in workloads or WORKLOADS for mark in WORKLOADS[name].marks]
    return Totals(marks if workloads else [*MARKS, *marks], {})


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", help="SEED or FIRST..LAST")
    parser.add_argument("--workloads", type=partial(_names, WORKLOADS), default=(), help=", ".join(WORKLOADS))
    parser.add_argument("--on", type=partial(_names, KINDS), default=(), help=f"always have: {', '.join(KINDS)}")
    parser.add_argument("--off", type=partial(_names, KINDS), default=(), help="never have these")
    parser.add_argument("--skip", type=read_numbers, default=(), help="leave out the faults with these numbers")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of the faults in virtual time")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    parser.add_argument("--trace", action="store_true", help="print every event of one seed")
    parser.add_argument("--shrink", action="store_true", help="find the fewest workloads and faults that still fail")
    return parser


def _names(known: Collection[str], text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in known]:
        raise argparse.ArgumentTypeError(f"{unknown[0]} is not one of {', '.join(known)}")
    return names


def repro(plan: Plan) -> str:
    """Return the command that runs this plan."""
    on = plan.kinds - Plan.of(plan.seed, workloads=plan.workloads).kinds
    off = Plan.of(plan.seed, workloads=plan.workloads, on=on).kinds - plan.kinds
    if Plan.of(plan.seed, workloads=plan.workloads, on=on, off=off).kinds != plan.kinds:
        on = plan.kinds
        off = set(KINDS) - on
    flags = {
        "workloads": ",".join(plan.workloads),
        "on": ",".join(sorted(on)),
        "off": ",".join(sorted(off)),
        "skip": plan.skipped and write_numbers(sorted(plan.skipped)),
        "seconds": plan.seconds != SECONDS and plan.seconds,
    }
    return " ".join([COMMAND, str(plan.seed), *(f"--{name} {value}" for name, value in flags.items() if value)])


def _one(plan: Plan, options: argparse.Namespace) -> int:
    if options.shrink and not run(plan).ok:
        plan = shrink(plan)
    trace: list[str] = []
    outcome = run(plan, trace)
    if options.trace or not outcome.ok:
        print("\n".join([HEAD, *(trace if options.trace else trace[-_TRACE_TAIL:])]))
    print(plan.options)
    print(line(outcome), outcome.violation, f"repro: {repro(plan)}", sep="\n")
    return int(not outcome.ok)


def shrink(plan: Plan) -> Plan:
    """Minimise a failing plan: drop workloads, then conditions and kinds of faults, and then single faults."""

    def if_failing(**changes: object) -> Plan:
        smaller = replace(plan, **changes)
        return smaller if smaller.workloads and not run(smaller).ok else plan

    for name in plan.workloads:
        plan = if_failing(workloads=tuple(other for other in plan.workloads if other != name))
    for kind in sorted(plan.kinds.difference(*(WORKLOADS[name].requires for name in plan.workloads))):
        plan = if_failing(kinds=plan.kinds - {kind})
    for fault in plan.faults:
        plan = if_failing(skipped=plan.skipped | {fault.number})
    return plan
