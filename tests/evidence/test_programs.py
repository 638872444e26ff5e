"""Tests that the jobs' programs report what has failed, and what they have left out."""

import json

import pytest

from tests.jepsen import availability
from tests.promises.__main__ import note_outcomes
from tests.promises.results import Result
from tests.support.figures import FILE_VARIABLE


@pytest.fixture
def noted(tmp_path, monkeypatch):
    path = tmp_path / "figures"
    path.touch()
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    return lambda name: [figure[name] for figure in map(json.loads, path.read_text().splitlines()) if name in figure]


@pytest.mark.parametrize(
    ("failing", "result", "code"), [("kvstore", "FAIL", 1), ("kvstore", "UNDECIDED", 1), ("etcd", "FAIL", 0)]
)
def test_availability_fails_unless_kvstore_passes_each_verdict(monkeypatch, noted, failing, result, code):
    def run(*_, server, **flags):
        verdict = {"name": "linearizable", "result": result if server == failing else "pass"}
        return {"faults": [{"unavailable": 1.0}], "verdicts": [verdict]}

    monkeypatch.setattr(availability, "run", run)
    assert availability.main(["--rounds=1"]) == code
    assert bool(noted("failures")) == bool(code)


def test_skipped_promise_is_missing_unless_it_does_not_apply(noted):
    note_outcomes(
        [Result("a", "passed"), Result("b[1]", "skipped", "no mvn"), Result("c", "skipped", "not applicable: etcd")]
    )
    assert noted("missing") == ["b"]
