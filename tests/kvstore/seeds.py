"""Divides the seeds of a random test between `make test` and `make test-all`."""

from typing import Any

import pytest


def first_seeds(count: int, *, of: int) -> list[Any]:
    """Return the seeds from 0 to `of` - 1 as test parameters. All but the first `count` are marked `long`."""
    return [seed if seed < count else pytest.param(seed, marks=pytest.mark.long) for seed in range(of)]
