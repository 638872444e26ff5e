"""Fixed seeds of the model test of non-interference. `python -m tests.properties.isolation` explores new ones."""

import pytest

from tests.properties.isolation.run import run, uncalled

SEEDS = (2, 3, 4, 449396837385, 821449896608, 166013937382)  # every fourth seed uses JWT instead of simple tokens


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_user_reads_or_changes_what_is_not_permitted_by_any_method() -> None:
    outcomes = [run(seed) for seed in SEEDS]
    assert [str(outcome) for outcome in outcomes if outcome.finding] == []
    assert uncalled(outcomes) == [], "make requests for these methods, or excuse them with a reason"


def test_a_seed_replays() -> None:
    assert run(1, steps=80).trace == run(1, steps=80).trace
