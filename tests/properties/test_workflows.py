"""A sample of the generated programs of tests/properties/workflows. `make sim WHAT=programs` runs thousands."""

import pytest

from tests.properties.workflows.changes import check_change
from tests.properties.workflows.checks import check, check_careless, check_resume, quiet_engine
from tests.support.seed import simulated, tries_all

PROGRAMS = 200 if tries_all() else 20  # for each seed


@pytest.mark.slow
@pytest.mark.parametrize("seed", simulated("PROGRAMS_SEED", [2, 3], in_a_row=2))
def test_program_behaves_as_with_plain_asyncio_and_repeats_nothing(seed):
    with quiet_engine():
        assert sum([len(check(seed * PROGRAMS + at)) for at in range(PROGRAMS)]) > PROGRAMS


def test_cancellation_is_not_lost_if_a_timeout_reaches_the_function_first():
    with quiet_engine():
        assert "cancelling" in [entry.key for entry in check(79, ["crashed"])]


def test_program_that_is_not_deterministic_stops_before_it_repeats_a_step():
    with quiet_engine():
        assert {check_careless(seed)[1] for seed in range(50)} == {"stopped", "unharmed"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", simulated("PROGRAMS_SEED", [2], in_a_row=1))
def test_strict_program_behaves_as_with_plain_asyncio_also_when_it_is_cancelled(seed):
    with quiet_engine():
        assert sum([len(check(seed * PROGRAMS + at, strict=True)) for at in range(PROGRAMS)]) > PROGRAMS


@pytest.mark.slow
@pytest.mark.parametrize("strict", [True, False])
def test_run_keeps_its_past_or_stops_when_its_code_changes(strict):
    with quiet_engine():
        assert {"went on", "stopped"} <= {check_change(seed, strict=strict)[1] for seed in range(2 * PROGRAMS)}


@pytest.mark.slow
def test_switch_to_strict_mode_keeps_the_past_if_the_replay_command_says_ok():
    with quiet_engine():
        for seed in range(PROGRAMS):
            check_change(seed, strict=False, is_switching=True)


def test_strict_run_with_unchanged_code_can_be_resumed_and_rerun():
    with quiet_engine():
        assert {check_resume(seed, strict=True)[0] for seed in range(PROGRAMS)} == {"resumed", "rerun"}


def test_wait_that_is_added_to_a_branch_left_behind_does_not_hold_the_run():
    with quiet_engine():
        check_change(1280, strict=False)
