"""The workflow benchmarks: their checks, their table, and kvstore's side against a real member."""

import pytest

from bench.clusters import cluster
from bench.workflows import program, race
from bench.workflows.systems import OURS, System


async def test_a_run_with_a_wrong_result_fails_the_rate() -> None:
    async def skips_a_step(steps: int) -> int:
        return steps - 1

    with pytest.raises(ValueError, match="a run of 10 steps returned 9"):
        await program.rate(skips_a_step, steps=10, at_once=2, seconds=0)


def test_ratio_compares_medians_with_the_fastest_peer() -> None:
    def rounds(*rates: float) -> list[race.Rates]:
        return [{(at_once, steps): rate for at_once in race.AT_ONCE for steps in race.STEPS} for rate in rates]

    table = race.rates_table({OURS: rounds(1, 30, 90), "slow": rounds(5, 5, 5), "fast": rounds(20, 20, 99)})
    assert "| 10 steps, 50 at once | 30.0 | 5.0 | 20.0 | 1.50 |" in table.splitlines()


@pytest.mark.slow
async def test_each_command_runs_against_a_real_member() -> None:
    async with cluster(OURS, size=1) as (members, leader):
        system = System(OURS, members.urls[leader])
        async with system.program("worker"), system.program("caller") as caller:
            assert await caller.call("rate", 2, 2, 0) > 0
            assert await caller.call("start_sleeping", 3) == 3
            [id_] = await caller.call("start_waiting", 5, 1)
            assert await caller.call("resume", id_, 5) > 0
        assert await race.takeover(system, limit=60) is not None
