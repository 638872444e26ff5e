"""Tests that the jobs' programs report what has failed, and what they have left out."""

import json

import pytest

from tests.evidence import cases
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("here", "there", "code", "wrong", "missing"),
    [
        ("WRONG", "right", 1, [["a/b"]], []),
        ("skipped", "right", 0, [], []),
        ("skipped", "WRONG", 1, [["a/b"]], []),
        ("skipped", "skipped", 0, [], ["a/b"]),
    ],
)
def test_only_skipped_cases_run_in_the_other_environment(tmp_path, noted, here, there, code, wrong, missing):
    program = tmp_path / "run"
    program.write_text(f"""#!/bin/sh
        if [ "$BIN $1" = "other a/b" ]; then echo "{there} a/b: why"; [ {there} = right ]
        else echo "right a/a: why"; echo "{here} a/b: why"; [ {here} != WRONG ]; fi
    """)
    program.chmod(0o755)
    assert cases.main("other", str(program), "a") == code
    assert noted("failures") == wrong
    assert noted("missing") == missing
