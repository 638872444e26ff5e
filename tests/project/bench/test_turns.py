"""Tests the order of turns, and the interval of a ratio."""

import itertools
import random
from functools import partial

import pytest

from bench.turns import Numbers, Ratio, alternate


async def test_drift_of_the_machine_cancels_out() -> None:
    speeds = (1.05**step for step in itertools.count())

    async def turn(rate: float) -> Numbers:
        return {"rate": rate * next(speeds)}

    figures = await alternate({"slow": partial(turn, 100), "fast": partial(turn, 200)}, 16)
    ratios = [fast["rate"] / slow["rate"] for slow, fast in zip(*figures.values(), strict=True)]
    assert len(ratios) == 16
    assert Ratio.of(ratios).value == pytest.approx(2, rel=0.01)


@pytest.mark.parametrize(("count", "ranks"), [(5, None), (6, (1, 6)), (9, (2, 8)), (24, (7, 18)), (100, (40, 61))])
def test_interval_has_the_ranks_of_the_sign_test(count: int, ranks: tuple[int, int] | None) -> None:
    assert Ratio.of(range(count, 0, -1)).interval == ranks


def test_ratio_is_inconclusive_only_if_its_interval_includes_1() -> None:
    assert str(Ratio(1.2, (1.0, 1.3))) == "1.20 (1.00 to 1.30), inconclusive"
    assert str(Ratio(0.9, (0.8, 0.99))) == "0.90 (0.80 to 0.99)"
    assert str(Ratio(1.0, None)) == "1.00 (no interval)"


@pytest.mark.parametrize("rounds", [2, 3, 6])
def test_interval_over_rounds_includes_the_true_ratio_in_95_of_100_runs(rounds: int) -> None:
    rng = random.Random(rounds)
    runs = [Ratio.of_rounds([rng.lognormvariate(0, 0.1) for _ in range(rounds)]) for _ in range(1000)]
    assert 930 < sum(ratio.is_inconclusive for ratio in runs) < 970
