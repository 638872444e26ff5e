"""Runs the real client against members with random faults, for one SEED or for FIRST..LAST."""

import sys
from collections import Counter

from raft.testing.sim.campaign import Totals
from tests.sim.client import coverage, plan
from tests.sim.member.plan import Outcome
from tests.sim.seed_range import main

marks: Counter[str] = Counter()


def run(seed: int, trace: list[str] | None = None) -> Outcome:
    outcome = plan.run(seed, trace)
    marks.update(outcome.marks)
    return outcome


if __name__ == "__main__":
    code = main("client", __doc__, run, Totals(coverage.MARKS, {}), traces=True)
    print(coverage.report(marks))
    sys.exit(code)
