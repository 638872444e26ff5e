"""Scripts: what each run does, and the outcome that it must have. programs.py follows them."""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from raft.testing.sim.rng import SimRng

STEPS: Final = 10
# A step may be slow, fail once, fail its run until that is resumed, or race with other runs for a key.
STEP_KINDS: Final = (*["plain"] * 20, *["slow"] * 6, "flaky", "flaky", "shared", "shared", "broken")
# Every run has one operation from each of these, and some runs have one of _EXTRAS too.
_WAITS: Final = (("sleep",), ("signal", "signal", "impatient"), ("child", "task"))
_EXTRAS: Final = ("signal", "impatient", "continue", "continue", "parallel", "parallel")
BRANCHES: Final = 3  # the steps of "parallel"


@dataclass(frozen=True)
class Script:
    id: str
    operations: list[str]  # in a run that is to be cancelled, the last one is "stuck", which never returns

    @property
    def is_cancelled(self) -> bool:
        return self.operations[-1] == "stuck"

    @property
    def signals(self) -> int:
        return sum([one in ("signal", "impatient") for one in self.operations])

    def result(self) -> list[str]:
        """Return the result of the complete run, which has an item for each step, child and signal."""
        found: list[str] = []
        signals = 0
        for at, operation in enumerate(self.operations):
            if operation in ("signal", "impatient"):
                found.append(f"signal {signals}")
                signals += 1
            elif operation == "parallel":
                found += [f"{self.id}/{at}.{branch}" for branch in range(BRANCHES)]
            elif operation in ("child", "task"):
                found.append(f"{self.id}/{at}/child")
            elif operation in STEP_KINDS:
                found.append(f"{self.id}/{at}")
        return found

    def writes(self) -> Counter[str]:
        """Return the counters that the complete run and its children increment."""
        return Counter([item for item in self.result() if item.startswith(self.id)])


def draw_scripts(rng: SimRng, runs: int) -> list[Script]:
    scripts = [Script(f"r{number}", _draw_operations(rng)) for number in range(runs)]
    for number in range(runs // 10):
        operations = ["plain" if one == "broken" else one for one in _draw_operations(rng)]
        scripts.append(Script(f"c{number}", [*operations[: rng.below(len(operations))], "stuck"]))
    return scripts


def _draw_operations(rng: SimRng) -> list[str]:
    operations = [rng.choice(kinds) for kinds in _WAITS] + rng.sample(_EXTRAS, rng.below(3))
    steps = STEPS - BRANCHES * operations.count("parallel")
    operations += [rng.choice(STEP_KINDS) for _ in range(steps)]
    return rng.sample(operations, len(operations))
