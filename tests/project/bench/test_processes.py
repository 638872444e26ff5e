"""Runs each kind of measurement against a real member, and checks that Ctrl-C leaves no process behind."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from bench import measure, streams
from bench.clusters import cluster
from bench.measure import Effort, Scene
from bench.rows import MEASURES, PUBLISHED
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

EFFORT = Effort(seconds=0.3, seed=300)
ROOT = Path(__file__).parents[3]


async def test_each_measurement_runs_against_a_real_member() -> None:
    async with cluster("kvstore", size=1) as (members, leader):
        scene = Scene(members, leader, EFFORT)
        longer = Scene(members, leader, replace(EFFORT, seconds=1))  # a stall can leave this window empty
        assert (await measure.idle(scene))["rss_mb"] > 1
        await measure.seed(scene, EFFORT.seed)
        assert (await measure.restart(scene))["restart_s"] > 0
        assert (await measure.closed(scene, scene.keys.get(), connections=4))["done"] > 0
        assert (await measure.closed(scene, scene.keys.put(1 << 20), connections=2))["done"] > 0
        assert (await streams.keep_alives(longer))["done"] > 0


@pytest.mark.parametrize("name", ["tasks-complete-20", "topics-group-wait", "workflows-1"])
async def test_published_workload_runs_against_a_real_member(name: str) -> None:
    async with cluster("kvstore", size=1) as (members, leader):
        scene = Scene(members, leader, replace(EFFORT, warm_up=0.1))
        async with MEASURES[name].prepare(scene) as turn:
            await turn()
            numbers = await turn()
    assert {row.metric for row in PUBLISHED if row.measure == name} <= numbers.keys()


def processes_of(folder: Path) -> list[int]:
    """Return the ids of the processes whose command line contains the folder."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes()
        except OSError:  # the process has exited meanwhile
            continue
        if str(folder).encode() in command:
            found.append(int(path.parent.name))
    return found


@pytest.mark.parametrize("signal_", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_leaves_no_process_and_keeps_the_results(tmp_path: Path, signal_: signal.Signals) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": str(ROOT)}
    code = "import sys, pathlib; from bench import __main__ as m, report; p = pathlib.Path(sys.argv.pop(1));"
    code += "report.RESULTS = p; sys.exit(m.main())"
    command = [sys.executable, "-c", code, str(tmp_path / "results")]
    arguments = ["--row", "rss-idle,lease-keepalive", "--only", "kvstore", "--seconds", "60"]
    with subprocess.Popen(command + arguments, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        for line in running.stdout:
            if "rss-idle" in line:
                break
        wait_for(lambda: len(processes_of(tmp_path / "bench-")) == 3, "the second cluster's members")
        running.send_signal(signal_)
        rest = running.stdout.read()
        assert running.wait(30) == 130
    assert "interrupted" in rest
    assert "| rss-idle |" in rest
    assert processes_of(tmp_path / "bench-") == []
    assert list(tmp_path.glob("bench-*")) == []
    [kept] = (tmp_path / "results").glob("*.jsonl")
    assert "rss-idle" in kept.read_text()
