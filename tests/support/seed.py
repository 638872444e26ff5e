"""The seeds of random tests. CI uses fixed ones, and `make test-all` adds a new one in each run."""

import os
import random
from collections.abc import Sequence

import pytest
from hypothesis import settings

FIXED = 1
# Seeds that have found a bug, by the test's environment variable. Every run also uses these seeds. Give each a comment
# that names the bug.
PINNED: dict[str, list[int]] = {}
# This run's new seed. It is derived from the run's ID, because all workers of a parallel run must collect the same
# tests.
NEW = random.Random(os.environ.get("PYTEST_XDIST_TESTRUNUID")).randrange(1_000, 2**24)


def tries_all() -> bool:
    """Return whether this is the thorough run of `make test-all`."""
    return settings.get_current_profile_name() == "thorough"


def seeds(variable: str) -> list[int]:
    """Return the seeds for one test. If the environment variable is set, its value is the only seed."""
    if chosen := os.environ.get(variable):
        return [int(chosen)]
    return [FIXED, *PINNED.get(variable, []), *([NEW] if tries_all() else [])]


def simulated(variable: str, further: Sequence[int], in_a_row: int) -> list[object]:
    """Return a simulator's seeds as test parameters: those of `seeds`, and `further` ones for `make test-slow`.

    `make test-all` runs `in_a_row` consecutive seeds from each of the former.
    """
    chosen = sorted({first + at for first in seeds(variable) for at in range(in_a_row if tries_all() else 1)})
    if os.environ.get(variable):
        return [*chosen]
    return [*chosen, *[pytest.param(seed, marks=pytest.mark.slow) for seed in further if seed not in chosen]]


def tiered(numbers: Sequence[int], in_ci: int = 1) -> list[object]:
    """Return seeds as test parameters: one for `make test`, `in_ci` with `make test-slow`, all for `make test-all`."""
    marks = [(), *[pytest.mark.slow] * (in_ci - 1), *[pytest.mark.long] * len(numbers)]
    return [pytest.param(seed, marks=mark) for seed, mark in zip(numbers, marks, strict=False)]


def share[T](things: Sequence[T], count: int, variable: str) -> list[T]:
    """Return a sample of `things` in their original order: `count` of them for each seed.

    In `make test-all`, return all of them.
    """
    if tries_all():
        return list(things)
    count = min(count, len(things))
    chosen = {at for seed in seeds(variable) for at in random.Random(seed).sample(range(len(things)), count)}
    return [things[at] for at in sorted(chosen)]
