"""Fixed seeds of the model test of non-interference. `python -m tests.sim.properties.isolation` explores new ones."""

import pytest

from tests.sim.properties.isolation.run import run, uncalled
from tests.support.seed import tries_all

SEEDS = (449396837385, 821449896608, 166013937382)  # multiples of 4 use JWTs instead of simple tokens
MORE_SEEDS = (2, 3, 4) if tries_all() else ()  # a seed that is 3 modulo 4 also uses workflows


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_rpc_lets_a_user_read_or_write_beyond_their_permissions() -> None:
    outcomes = [run(seed) for seed in SEEDS + MORE_SEEDS]
    assert [str(outcome) for outcome in outcomes if outcome.finding] == []
    assert uncalled(outcomes) == [], "make requests for these methods, or excuse them with a reason"


def test_short_run_has_no_finding_and_the_same_trace_twice() -> None:
    first = run(1, steps=80)
    second = run(1, steps=80)
    assert not first.finding, str(first)
    assert first.trace == second.trace
