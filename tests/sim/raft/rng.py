"""SimRng: the random numbers of a simulation, in one stream for each purpose.

Each stream depends only on the seed and its purpose, so no stream changes another: a run without lost messages still
has the same crashes at the same times.
"""

import random
from collections.abc import Sequence
from math import exp, log
from typing import final

from raft.core.ports import Rng


@final
class SimRng(Rng):
    def __init__(self, seed: int, concern: str) -> None:
        # A str seed is hashed with SHA-512, so it gives the same numbers in every process
        self._random = random.Random(f"{seed}/{concern}")
        self.random = self._random.random  # uniform in [0, 1)

    def below(self, bound: int) -> int:
        return self._random.randrange(bound)

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def between(self, low: int, high: int) -> int:
        """Uniform in low..high."""
        return self._random.randint(low, high)

    def log_uniform(self, low: float, high: float) -> float:
        """Uniform on a logarithmic scale, so that every order of magnitude is equally likely."""
        return exp(log(low) + self.random() * (log(high) - log(low)))

    def exponential(self, mean: float) -> int:
        return int(self._random.expovariate(1.0) * mean)

    def choice[Item](self, items: Sequence[Item]) -> Item:
        return items[self._random.randrange(len(items))]

    def sample[Item](self, items: Sequence[Item], count: int) -> list[Item]:
        return self._random.sample(items, count)
