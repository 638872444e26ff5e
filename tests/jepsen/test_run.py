"""Performs short runs as `make jepsen` does, and tests how unsupported faults are reported."""

import os
import random
from pathlib import Path

import pytest

from tests.jepsen.__main__ import parse
from tests.jepsen.backends import AUTO, choose
from tests.jepsen.faults import FAULTS
from tests.jepsen.record import read
from tests.jepsen.run import Options, Run, possible, too_small
from tests.jepsen.workloads import WORKLOADS
from tests.support.seed import seeds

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


@pytest.mark.slow
@pytest.mark.timeout(CI_SECONDS + 300)
@pytest.mark.parametrize("seed", seeds("JEPSEN_SEED"))
def test_random_workloads_pass_under_a_few_random_faults(netns: dict[str, str], tmp_path: Path, seed: int) -> None:
    """Set JEPSEN_SECONDS for a longer run, and JEPSEN_SEED to repeat a run."""
    rng = random.Random(seed)
    backend = choose(AUTO, netns)
    assert backend is not None
    able = possible(tuple(FAULTS), netns)[0]
    count = min(max(1, int(CI_SECONDS / WORKLOAD_SECONDS)), len(WORKLOADS))
    for workload in rng.sample(list(WORKLOADS), count):
        nemeses = tuple(rng.sample(able, CI_FAULTS))
        options = Options(workload, nemeses, seed, CI_SECONDS / count, backend=backend)
        run = Run(options, tmp_path / workload)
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


def test_unsupported_fault_is_skipped_with_a_reason() -> None:
    found = {need: "" for fault in FAULTS.values() for need in fault.needs} | {"random loss": "no such match"}
    able, skipped = possible(tuple(FAULTS), found)
    assert skipped == {"flaky": "random loss: no such match"}
    assert set(able) == FAULTS.keys() - {"flaky"}
