"""Moves each comparison of feature levels in kvstore/store/state by -1 and by +1, and reports the mutants that survive.

To detect a survivor, name a test whose log reveals it, or add its rule to tests/kvstore/store/state/level_rules.py.
"""

import argparse
import asyncio
import random
from functools import partial

from tests.kvstore.store.state.level_rules import RULES, holds
from tests.sim.properties.levels.comparison import agree, at_level, record, released_level, save, saved_logs
from tests.sim.properties.levels.mutants import comparisons, reached, shifts
from tests.sim.properties.levels.replay import replay

EQUIVALENT = {
    "store/state/apply/batch_applier.py apply ALL_FIELDS_LEVEL +1": "there is no field to remove at that level",
}


def name_of(comparison, shift):
    return f"{comparison} {shift:+}"


def run_with(mutants, run):
    shifts.clear()
    shifts.update(mutants)
    return run()


def levels_of(comparison, shift):
    """Return the levels at which the moved comparison has another result, as far as it has been reached."""
    return {bound + min(shift, 0) for bound in reached.get(comparison, ())}


def revealed(mutants, run, level):
    """Return those mutants of this level that change the list which `run` returns."""
    reached.clear()
    expected = run_with([], run)
    candidates = [mutant for mutant in mutants if level in levels_of(*mutant)]
    return {mutant for mutant in candidates if not agree(run_with([mutant], run), expected)}


def outcome(rule, level):
    try:
        return [asyncio.run(holds(rule, level))]
    except Exception as error:
        return [type(error)]


def useful_logs(survivors, logs):
    """Remove the mutants that the logs reveal at any released level from `survivors`, and return those logs."""
    useful = {}
    newest = released_level()
    for log in sorted(logs, key=lambda log: sum(map(len, log))):
        levels = {0, newest}  # another level is tried only if one of its survivors is reached
        for level in [0, *range(newest, 0, -1)]:
            for variant in at_level(log, level) if level in levels else []:
                if mutants := revealed(survivors, partial(replay, variant), level):
                    survivors -= mutants
                    useful[variant] = (logs[log], level)
                levels.update(*(levels_of(*mutant) for mutant in survivors))
    return useful


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.properties.levels", description=__doc__)
    parser.add_argument("tests", nargs="*", help="run these tests, and save their logs that reveal a survivor")
    parser.add_argument("--count", type=int, help="try only this many random mutants")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    options = parser.parse_args()
    mutants = [(comparison, shift) for comparison in comparisons for shift in (-1, 1)]
    if options.count:
        print(f"seed {options.seed}")
        mutants = random.Random(options.seed).sample(mutants, options.count)

    survivors = set(mutants)
    for log, (_, level) in saved_logs().items():
        survivors -= revealed(survivors, partial(replay, log), level)
    for rule, first_level in RULES.items():
        for level in (first_level - 1, first_level):
            survivors -= revealed(survivors, partial(outcome, rule, level), level)
    equivalent = {mutant for mutant in survivors if name_of(*mutant) in EQUIVALENT}
    survivors -= equivalent
    if options.tests:
        save(saved_logs() | useful_logs(survivors, record(*options.tests)))

    for mutant in sorted(survivors):
        print(f"survived: {name_of(*mutant)}")
    print(f"{len(mutants)} mutants: {len(survivors)} survived, and {len(equivalent)} are equivalent")
    return 1 if survivors else 0
