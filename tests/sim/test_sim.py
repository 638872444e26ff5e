"""Runs some seeds of the Raft simulation, and tests the simulator itself."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.mutants.mutant import ROOT, load_all, mutated, simulate
from tests.sim.raft import Plan, run
from tests.sim.raft.marks import MARKS, Marks
from tests.sim.raft.options import SWITCHES
from tests.sim.raft.shrink import chosen, read_numbers, replay_arguments, write_numbers
from tests.sim.raft.trace import Trace
from tests.support.seed import FIXED, simulated

# Seeds differ in their kinds of faults and their options. So CI runs these in addition to the first.
FURTHER_SEEDS = (4, 6)


@pytest.mark.parametrize("seed", simulated("SIM_SEED", FURTHER_SEEDS, in_a_row=12))
def test_seed_has_no_violation(seed: int) -> None:
    outcome = run(Plan.of(seed))
    assert outcome.ok, f"{outcome.violation}\nrepro: python -m tests.sim.raft {seed}"
    assert seed != FIXED or outcome.commits > 100, "hardly anything was committed: the history shows nothing"


@pytest.mark.slow
def test_regression_seeds_have_no_violation() -> None:
    lines = (Path(__file__).parent / "seeds.txt").read_text().splitlines()
    for seed in [int(line.split("#")[0]) for line in lines if line.split("#")[0].strip()]:
        outcome = run(Plan.of(seed))
        assert outcome.ok, f"{outcome.violation}\nrepro: python -m tests.sim.raft {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [5, 6])  # seed 5 uses an in-memory log, and seed 6 the real log
def test_simulation_is_deterministic_within_and_across_processes(seed: int) -> None:
    traces = [Trace(), Trace()]
    outcomes = [run(Plan.of(seed, seconds=8), trace) for trace in traces]
    assert traces[0].lines == traces[1].lines
    assert outcomes[0].hash == outcomes[1].hash
    for hash_seed in ("1", "2"):
        result = subprocess.run(
            [sys.executable, "-m", "tests.sim.raft", str(seed), "--seconds", "8"],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert f"hash {outcomes[0].hash:016x}" in result.stdout


def test_tracing_does_not_change_a_run() -> None:
    assert run(Plan.of(5, seconds=8)).hash == run(Plan.of(5, seconds=8), Trace()).hash


def test_different_seeds_give_different_runs() -> None:
    assert len({run(Plan.of(seed, seconds=2)).hash for seed in range(1, 6)}) == 5


def test_replay_arguments_reproduce_the_plan() -> None:
    plan = Plan.of(7).until(9_000_001).without("loss").without("reorder").salted(3)
    plan = Plan(plan.options, plan.faults[::3], plan.requests[5:9], plan.off)
    words = replay_arguments(plan).split()
    given = dict(zip(words[1::2], words[2::2], strict=True))
    again = chosen(
        int(words[0]),
        until=float(given["--until"]),
        faults=given["--faults"],
        requests=given["--requests"],
        off=given["--off"],
        salt=int(given["--salt"]),
    )
    assert again == plan


def test_number_lists_are_written_and_parsed_as_ranges() -> None:
    assert write_numbers([1, 2, 3, 7, 9, 10]) == "1-3,7,9-10"
    assert write_numbers([]) == "none"
    assert read_numbers("1-3,7,9-10") == {1, 2, 3, 7, 9, 10}
    assert read_numbers("none") == set()


@pytest.mark.parametrize("name", SWITCHES)
def test_switching_off_a_fault_kind_keeps_the_fault_schedule(name: str) -> None:
    plan = Plan.of(7)
    assert plan.without(name).faults == plan.faults


def test_traced_facts_are_counted_as_coverage_marks() -> None:
    marks = Marks()
    for fact in ("became leader", "truncates 4..9", "probes n2 from 3: it refused 9", "lost its quorum"):
        marks.fact(fact)
    assert marks.counts == {"became_leader": 1, "truncated": 1, "probed": 1, "lost_quorum": 1}
    with pytest.raises(AssertionError):
        marks.hit("no such mark")
    assert len(MARKS) >= 60


@pytest.mark.parametrize("mutant", load_all(), ids=lambda mutant: mutant.name)
def test_every_mutant_still_applies_to_the_code(mutant: object, tmp_path: Path) -> None:
    for edit in mutant.edits:  # type: ignore[attr-defined]
        target = tmp_path / edit.file
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text((ROOT / edit.file).read_text())
    mutant.apply(tmp_path)  # type: ignore[attr-defined]


@pytest.mark.slow
def test_a_mutant_is_found_shrunk_and_replayed() -> None:
    """The mutant lets a late append erase newer entries. The shrunk failure must reproduce the same violation."""
    [mutant] = [mutant for mutant in load_all() if mutant.scenario == "S-16"]
    with mutated(mutant) as root:
        # Skip seed 3. It also finds the mutant, but still has 42 requests after 600 shrinking runs.
        found = simulate(root, "4..40", "--stop")
        assert found.returncode == 1, found.stdout
        [seed] = re.findall(r"^repro: python -m tests.sim.raft (\d+)$", found.stdout, re.MULTILINE)
        shrunk = simulate(root, seed, "--shrink")
        assert shrunk.returncode == 1
        [size] = re.findall(r"^shrunk in \d+ runs: (\d+ faults, \d+ requests)$", shrunk.stdout, re.MULTILINE)
        faults, requests = re.findall(r"\d+", size)
        assert int(faults) <= 3, size
        assert int(requests) <= 15, size
        repro = re.findall(r"^repro: python -m tests.sim.raft (.*)$", shrunk.stdout, re.MULTILINE)[-1]
        again = simulate(root, *repro.split())
        assert again.returncode == 1
        [violation] = re.findall(r"^(AssertionError: .*)$", again.stdout, re.MULTILINE)
        assert violation in shrunk.stdout
    assert simulate(ROOT, *repro.split()).returncode == 0
