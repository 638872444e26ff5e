"""Tests the plans of the matrix, its tables, and how it treats failures of the harness."""

import threading
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.jepsen import matrix
from tests.jepsen.apart import HarnessFailedError, run
from tests.jepsen.faults import FAULTS
from tests.jepsen.matrix import Cell, Matrix, document
from tests.jepsen.network import Network
from tests.jepsen.plan import EVERYTHING, SIZES, Job, plan
from tests.jepsen.run import too_small
from tests.jepsen.workloads import WORKLOADS


@pytest.mark.parametrize("seed", range(10))
def test_short_plan_has_each_workload_and_each_fault_once_and_a_cluster_key_with_each_size(seed: int) -> None:
    jobs = plan(list(WORKLOADS), list(FAULTS), seed, is_long=False)
    plain = [job for job in jobs if not job.cluster_key]
    assert sorted(job.workload for job in plain) == sorted(WORKLOADS)
    assert sorted(name for job in plain for name in job.nemesis.split(",")) == sorted(FAULTS)
    assert [job.members for job in jobs if job.cluster_key] == list(SIZES)
    assert Counter(job.members for job in jobs) == dict.fromkeys(SIZES, len(jobs) // len(SIZES))
    for job in jobs:
        names = job.nemesis.split(",")
        assert len(names) >= 4
        assert not too_small(names, job.members)
        assert job.workload != "ttl" or "clock-" not in job.nemesis


@pytest.mark.parametrize("members", SIZES)
def test_long_plan_runs_every_workload_and_every_possible_fault_with_each_size(members: int) -> None:
    jobs = plan(list(WORKLOADS), list(FAULTS), 1, is_long=True)
    its = [job for job in jobs if job.members == members and job.nemesis != EVERYTHING and not job.cluster_key]
    assert sorted(job.nemesis for job in its) == sorted(FAULTS.keys() - too_small(FAULTS, members).keys())
    assert {job.workload for job in its} == set(WORKLOADS)


def test_other_seeds_plan_other_pairs():
    def pairs(seed):
        jobs = plan(list(WORKLOADS), list(FAULTS), seed, is_long=False)
        return {(job.workload, name) for job in jobs for name in job.nemesis.split(",")}

    assert pairs(1) == pairs(1)
    assert len(set().union(*map(pairs, range(60)))) > 0.9 * len(WORKLOADS) * len(FAULTS)


def cell(job: Job, took: float = 0.0) -> Cell:
    return Cell(*job, "docker", {"ok": 10}, {}, [], took, "compiled", dict.fromkeys(job.nemesis.split(","), 2))


def test_finished_run_counts_only_for_its_size() -> None:
    jobs = [Job("register", "x,y", 1, 90.0, 5), Job("set", "y,z", 2, 90.0, 5), Job("register", "x,y", 1, 90.0, 3)]
    same = Matrix(jobs, "docker", "compiled")
    same.cells.append(cell(jobs[0]))
    assert (same.left, same.flags(jobs[1])["tested"]) == (jobs[1:], "x,y")
    assert (same.flags(jobs[2])["members"], same.flags(jobs[2])["tested"]) == (3, "")


def test_generated_tables_report_violations_and_outages() -> None:
    good = replace(cell(Job("register", "kill-one", 1, 90.0, 5), 120.0), gaps={"kill-one": [0.1, 1.5]})
    bad = replace(good, workload="set", seed=7, build="plain", gaps={"kill-one": [4.0]}, failed=["set: FAIL"])
    text = document([good, bad, replace(good, cluster_key=True, gaps={})])
    assert "the compiled build, with `BACKEND=docker`" in text
    assert "| `register` | 5 | 1 | 2 | 10 | 0 | 0 |" in text
    assert "| `set` | 5 | 1 | 1 | 10 | 1 | 0 |" in text
    assert "| `register` with a cluster key | 5 | 1 | 0 | 10 | 0 | 0 |" in text
    assert "\n\n- set, 5 members, kill-one, seed 7: set: FAIL\n" in text
    assert "Not injected: `isolate`, " in text
    assert "| `kill-one` | register set | 6 | 3 | 1.5 | 4.0 |" in text
    assert "Writes resumed within 3.5 s after 2 of them; the longest outage was 4.0 s." in text


@pytest.mark.parametrize(
    ("failed", "columns"),
    [
        (["recovery: FAIL"], "0 | 1"),
        (["linearizable: UNDECIDED"], "0 | 1"),
        (["operations: FAIL"], "0 | 1"),
        (["availability: FAIL"], "1 | 0"),
        (["exits: FAIL", "recovery: FAIL"], "1 | 1"),
    ],
)
def test_table_separates_violations_from_unchecked_runs(failed: list[str], columns: str) -> None:
    one = replace(cell(Job("register", "kill-one", 1, 90.0, 3)), failed=failed)
    assert f"| all |  | 1 | 0 | 10 | {columns} |" in document([one])


@pytest.mark.slow
def test_run_without_a_report_counts_as_a_harness_failure(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("tests.jepsen.apart.sys.executable", "false")  # exits with 1, as Python does after a traceback
    with pytest.raises(HarnessFailedError, match="exit code 1"):
        run(tmp_path / "out", 1.0)


def fake_runs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, during: Callable[[int, threading.Event], object]
) -> Matrix:
    """Return a matrix of four runs, two at a time. Each run only calls `during` with its seed and its stop signal."""

    def fake(out: Path, seconds: float, stop: threading.Event, **flags: Any) -> dict[str, Any]:
        out.mkdir(parents=True, exist_ok=True)
        during(flags["seed"], stop)
        about = {"build": "plain", "options": {"backend": "netns", "members": 5}}
        return about | {"faults": [], "operations": {}, "verdicts": []}

    monkeypatch.setattr(matrix, "run", fake)
    monkeypatch.setattr(matrix, "FOLDER", tmp_path)
    return Matrix([Job("register", "kill-one", seed, 90.0, 5) for seed in range(4)], "netns", "plain", at_once=2)


def test_runs_proceed_side_by_side_and_each_is_recorded_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    pair = threading.Barrier(2)
    four = fake_runs(monkeypatch, tmp_path, lambda *_: pair.wait(60))
    four.run()
    assert sorted(one.seed for one in four.cells) == [0, 1, 2, 3]
    assert "Up to 2 runs shared the machine" in document(four.cells)


def test_run_that_the_harness_loses_is_unchecked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    lost = {2}

    def during(seed: int, _: threading.Event) -> None:
        if seed in lost:
            lost.clear()
            raise HarnessFailedError("no namespace")

    four = fake_runs(monkeypatch, tmp_path, during)
    four.run()
    assert ([one.seed for one in four.cells if one.is_unchecked], four.code) == ([2], 2)


def test_interruption_stops_the_other_runs_and_records_none_of_them(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    stopped = []

    def during(seed: int, stop: threading.Event) -> None:
        if seed == 1:
            raise KeyboardInterrupt
        stopped.append(stop.wait(60))

    four = fake_runs(monkeypatch, tmp_path, during)
    with pytest.raises(KeyboardInterrupt):
        four.run()
    assert (stopped, four.left) == ([True], four.jobs)


def test_runs_that_start_at_once_get_different_subnets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.jepsen.network.run", lambda *_: "")  # neither run has configured an address yet
    with closing(Network(["m1"])) as one, closing(Network(["m1"])) as two:
        one._number()
        two._number()
        assert one.address != two.address
