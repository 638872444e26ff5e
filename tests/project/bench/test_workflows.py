"""Tests that the workflow rows check the results of their runs."""

import pytest

from bench.workflows import program


async def test_a_run_with_a_wrong_result_fails_the_rate() -> None:
    async def skips_a_step(steps: int) -> int:
        return steps - 1

    with pytest.raises(ValueError, match="a run of 10 steps returned 9"):
        await program.rate(skips_a_step, steps=10, at_once=2, seconds=0)
