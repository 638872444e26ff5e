"""Performs short runs as `make jepsen` does, and tests how unsupported faults are reported."""

import os
import random
from dataclasses import replace
from pathlib import Path

import pytest

from tests.jepsen.__main__ import parse
from tests.jepsen.backends import AUTO, choose
from tests.jepsen.faults import FAULTS
from tests.jepsen.record import read
from tests.jepsen.run import Options, Run, possible, too_small
from tests.jepsen.workloads import CLIENTS, runnable_programs
from tests.support.seed import FIXED, NEW, seeds

SECONDS = 10.0
SLICES = {
    "register": ("isolate", "one-way", "kill-leader", "pause-leader"),
    "append": ("halves", "bridge", "kill-majority"),
    "set": ("bridge-reject", "flaky", "pause-majority"),
    "increments": ("kill-leader", "pause-leader", "isolate-leader"),
    "ttl": ("kill-leader", "pause-leader", "isolate-leader"),
}


# The random test's total seconds under faults. Below it are the seconds and the number of faults for each workload.
CI_SECONDS = float(os.environ.get("JEPSEN_SECONDS", "20"))
WORKLOAD_SECONDS = 30.0
CI_FAULTS = 3
# This is lighter than the default, so that the programs' final checks do not lengthen CI.
FIXED_RUN = Options("workflows,tasks,topics", ("kill-leader", "isolate-leader", "pause-leader"), members=3, rate=60)
IS_REPEATED = os.environ.get("CI") == "true" or "JEPSEN_SEED" in os.environ
SEEDS = sorted({NEW if seed == FIXED and not IS_REPEATED else seed for seed in seeds("JEPSEN_SEED")})


@pytest.mark.slow
@pytest.mark.timeout(CI_SECONDS + 300)
@pytest.mark.parametrize("seed", SEEDS)
def test_random_workloads_pass_under_a_few_random_faults(netns: dict[str, str], tmp_path: Path, seed: int) -> None:
    """Set JEPSEN_SECONDS for a longer run, and JEPSEN_SEED to repeat a run."""
    rng = random.Random(seed)
    backend = choose(AUTO, netns)
    assert backend is not None
    able = possible(tuple(FAULTS), netns)[0]
    choices = [*CLIENTS, *runnable_programs()]
    count = min(max(1, int(CI_SECONDS / WORKLOAD_SECONDS)), len(choices))
    runs = [Options(workload, tuple(rng.sample(able, CI_FAULTS))) for workload in rng.sample(choices, count)]
    if seed == FIXED:
        runs[0] = FIXED_RUN
    for number, drawn in enumerate(runs):
        options = replace(drawn, seed=seed, seconds=CI_SECONDS / count, backend=backend)
        print(f"JEPSEN_SEED={seed}: {options.command}")
        run = Run(options, tmp_path / str(number))
        assert run.run() == 0, "\n".join([options.command, *map(str, run.verdicts)])


@pytest.mark.long
@pytest.mark.parametrize("workload", SLICES)
def test_short_run_passes_and_writes_its_history_and_report(
    netns: dict[str, str], tmp_path: Path, workload: str
) -> None:
    run = Run(Options(workload, SLICES[workload], seed=1, seconds=SECONDS, members=3), tmp_path / "run")
    code = run.run()
    assert code == 0, "\n".join(map(str, run.verdicts))
    lines = read(tmp_path / "run" / "history.jsonl")
    assert [one["time_ns"] for one in lines] == sorted(one["time_ns"] for one in lines)
    assert {one["type"] for one in lines} >= {"invoke", "ok"}
    assert (tmp_path / "run" / "report.json").exists()


def test_fault_that_needs_more_members_is_refused_by_name_and_skipped_in_all(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert too_small(parse(["--members=3"]).nemesis, 3).keys() == {"ring", "ring-reject", "autopilot-replace"}
    with pytest.raises(SystemExit):
        parse(["--members=3", "--nemesis=isolate,ring"])
    assert "the nemesis ring needs at least 4 members, but --members is 3" in capsys.readouterr().err


def test_programs_combine_unless_they_need_a_special_condition() -> None:
    assert parse(["--workload", ",".join(["topics", *runnable_programs()])])
    for workload in ("access", "set,tasks"):
        with pytest.raises(SystemExit):
            parse(["--workload", workload])


def test_unsupported_fault_is_skipped_with_a_reason() -> None:
    found = {need: "" for fault in FAULTS.values() for need in fault.needs} | {"random loss": "no such match"}
    able, skipped = possible(tuple(FAULTS), found)
    assert skipped == {"flaky": "random loss: no such match"}
    assert set(able) == FAULTS.keys() - {"flaky"}
