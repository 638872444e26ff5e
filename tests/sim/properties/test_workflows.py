"""A sample of the generated programs of tests/sim/properties/workflows.

`python -m tests.sim.properties.workflows 1 5000` runs thousands.
"""

import pytest

from tests.sim.properties.workflows.changes import check_change
from tests.sim.properties.workflows.checks import check, check_careless, check_resume, quiet_engine
from tests.sim.properties.workflows.upgrades import HANDLERS, check_resumed, recordings
from tests.support.seed import simulated, tries_all

PROGRAMS = 200 if tries_all() else 20  # for each seed


@pytest.mark.slow
@pytest.mark.parametrize("seed", simulated("PROGRAMS_SEED", [2, 3], in_a_row=2))
def test_program_behaves_as_with_plain_asyncio_and_repeats_nothing(seed):
    with quiet_engine():
        assert sum([len(check(seed * PROGRAMS + at)) for at in range(PROGRAMS)]) > PROGRAMS


def test_step_that_is_cancelled_again_at_the_end_of_another_keeps_its_place():
    with quiet_engine():
        assert check(8994530)


def test_program_that_is_not_deterministic_stops_before_it_repeats_a_step():
    with quiet_engine():
        assert {check_careless(seed)[1] for seed in range(50)} == {"stopped", "unharmed"}


@pytest.mark.slow
def test_run_keeps_its_past_or_stops_when_its_code_changes():
    with quiet_engine():
        assert {"went on", "stopped"} <= {check_change(seed)[1] for seed in range(2 * PROGRAMS)}


def test_run_with_unchanged_code_can_be_resumed_and_rerun():
    with quiet_engine():
        assert {check_resume(seed)[0] for seed in range(PROGRAMS)} == {"resumed", "rerun"}


@pytest.mark.slow
def test_run_that_release_0_7_has_left_in_lenient_mode_goes_on_or_stops():
    with quiet_engine():
        ends = {check_resumed(run, handler) for run in recordings(0, PROGRAMS) for handler in HANDLERS.values()}
    assert {"goes on", "stops"} <= ends


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1085, 1207], ids=["backdated step wins a race", "cancelled before the first record"])
def test_lenient_run_stops_although_it_repeats_all_its_records(seed):
    with quiet_engine():
        assert check_resumed(*recordings(seed, 1), HANDLERS["same source"]) == "stops"
