"""Tests that the jobs' programs report what has failed."""

import json

import pytest

from tests.jepsen import availability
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
