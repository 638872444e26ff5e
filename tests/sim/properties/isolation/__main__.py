"""Run the model test of non-interference. The exit code is 0 only if there is no finding."""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator

from tests.sim.properties.isolation.run import Outcome, run, uncalled

COMMAND = "python -m tests.sim.properties.isolation"


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("seeds", nargs="?", default="1..20", help="SEED or FIRST..LAST")
    parser.add_argument("--minutes", type=float, help="run new random seeds for this long instead")
    parser.add_argument("--stop", action="store_true", help="stop at the first finding")
    parser.add_argument("--trace", action="store_true", help="print every call and delivery")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    seeds = _new_seeds(options.minutes) if options.minutes else range(int(first), int(last or first) + 1)
    outcomes = []
    for seed in seeds:
        outcome = run(seed)
        if options.trace:
            print("\n".join(outcome.trace))
        if outcome.finding:
            print(f"{outcome}\nreplay: {COMMAND} {seed} --trace", flush=True)
        outcome.trace.clear()
        outcomes.append(outcome)
        if outcome.finding and options.stop:
            break
    _print_summary(outcomes)
    return int(any(outcome.finding for outcome in outcomes))


def _new_seeds(minutes: float) -> Iterator[int]:
    end = time.monotonic() + 60 * minutes
    while time.monotonic() < end:
        yield random.randrange(10**6, 10**12)


def _print_summary(outcomes: list[Outcome]) -> None:
    accepted = sum((outcome.accepted for outcome in outcomes), Counter[str]())
    refused = sum((outcome.refused for outcome in outcomes), Counter[str]())
    print(f"{'method':<30} {'accepted':>9} {'refused':>9}")
    for method in sorted(accepted + refused):
        print(f"{method:<30} {accepted[method]:>9} {refused[method]:>9}")
    if missing := uncalled(outcomes):
        print(f"not called: {', '.join(missing)}")
    findings = sum(bool(outcome.finding) for outcome in outcomes)
    print(f"{len(outcomes)} seeds, {accepted.total()} calls accepted, {refused.total()} refused, {findings} findings")


if __name__ == "__main__":
    sys.exit(main())
