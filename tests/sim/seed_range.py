"""The command line of the simulations that take one SEED or FIRST..LAST."""

import argparse
from collections.abc import Callable
from typing import Any

from tests.sim.raft.campaign import Totals, play


def main(what: str, description: str, run: Callable[..., Any], totals: Totals, *, traces: bool = False) -> int:
    """Run the simulation in the package tests.sim.`what`, and return the exit code.

    traces: whether `run` takes a list as its second argument, to which it appends every event.
    """
    parser = argparse.ArgumentParser(prog=f"python -m tests.sim.{what}", description=description)
    parser.add_argument("seeds", help="SEED or FIRST..LAST")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    if traces:
        parser.add_argument("--trace", action="store_true", help="print every event")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")

    def traced(seed: int) -> Any:
        trace: list[str] = []
        outcome = run(seed, trace)
        print("\n".join(trace))
        return outcome

    return play(
        range(int(first), int(last or first) + 1),
        traced if traces and options.trace else run,
        totals,
        lambda seed: f"{parser.prog} {seed}" + " --trace" * traces,
        verbose=options.verbose,
        stop=options.stop,
    )
