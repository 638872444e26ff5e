"""Compares the errors of etcd and kvstore when members crash, hang, shut down or fall behind."""

from pathlib import Path

import pytest

from tests.compat.conformance.differential.servers import REFERENCES, is_installed
from tests.compat.conformance.rare.scenario import Scenario
from tests.compat.conformance.rare.scenarios import SCENARIOS

pytestmark = pytest.mark.long


@pytest.mark.parametrize("reference", list(REFERENCES))
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_errors_in_a_failure_scenario_match_etcd(scenario: Scenario, reference: str, tmp_path: Path) -> None:
    if not is_installed(reference):
        pytest.skip(f"etcd {reference} is not installed: {REFERENCES[reference]}")
    coverage, differences = scenario.compare(tmp_path, reference)
    assert not differences
    assert not scenario.lacking(coverage, reference), coverage.errors
