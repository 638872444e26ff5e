"""Tests the rows of the wide benchmark, its checks of results, and its arithmetic."""

import asyncio
import contextlib
import re
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from bench.delays import GO_SOURCES
from bench.measure import RefusedError
from bench.wide import clients, data, runner
from bench.wide.commands import Commands
from bench.wide.report import Run
from bench.wide.rows import KEYS, ROWS, START, Row, chosen
from bench.wide.sides import System

RANGE = Row("go", "range", "prefix of {} keys", 100)
EXPORT = Row("kvctl", "export", "export of {} keys", 1000)


def run_of(*rows: tuple[Row, float | None, float]) -> Run:
    """Return a run in which each row has one turn of etcd, unless its time is None, and one of the plain build."""
    return Run.of(
        [
            {"row": asdict(row), "systems": {"etcd": {"seconds": [etcd] if etcd else []}, "plain": {"seconds": [ours]}}}
            for row, etcd, ours in rows
        ]
    )


def test_every_row_has_an_operation_and_a_name_of_its_own() -> None:
    in_go = re.findall(r'"([a-z-]+)": \(\*job\)', (GO_SOURCES / "wide.go").read_text())
    for row in ROWS:
        method = row.operation.replace("-", "_")
        if row.interface == "kvctl":
            assert hasattr(Commands, f"run_{method}"), row.name
        elif row.interface in ("client", "sync"):
            assert hasattr(clients.Operations, method), row.name
        else:
            assert row.family.removeprefix("go-").removeprefix("user-").startswith(tuple(in_go)), row.name
    assert len(chosen("", KEYS)) == sum(2 if row.size else 1 for row in ROWS)


def test_a_small_store_limits_numbers_of_keys_but_not_of_bytes() -> None:
    names = [row.name for row in chosen("go-range-keys|go-put-value", 1000)]
    assert names == ["go-range-keys-100", "go-range-keys-1000", "go-put-value-100000", "go-put-value-1000000"]


def test_the_summary_counts_starts_but_lists_only_other_rows_as_the_worst() -> None:
    run = run_of(
        (START, 0.02, 0.2),
        (replace(EXPORT, size=100), 0.03, 0.3),
        (EXPORT, 0.2, 0.5),
        (RANGE, 3, 1),
        (replace(RANGE, size=10), 2, 1),
        (Row("kvctl", "ls", "ls", has_peer=False), None, 9),
    )
    summary = run.summary()
    assert "| plain | 0.40 | 2 of 5 | 3 | 1 |" in summary
    assert re.findall(r"`([a-z0-9-]+)`", summary) == ["kvctl-export-1000", "go-range-10", "go-range-100"]


def test_a_row_that_grows_faster_than_its_input_is_named() -> None:
    small_range, small_export = replace(RANGE, size=10), replace(EXPORT, size=100)
    run = run_of((small_range, 1, 1), (RANGE, 10, 40), (small_export, 1, 1), (EXPORT, 90, 11))
    assert run.scaling().endswith("in 1 of 2 rows, but not in go-range-100 (40).")


async def test_a_range_that_lacks_a_key_fails_its_step() -> None:
    pairs = [(data.key(number), data.value(number)) for number in range(10)]
    library = SimpleNamespace(client=None, scan=lambda prefix: asyncio.sleep(0, pairs))
    operations = clients.Operations(library, {"Keys": 10, "Job": {"Size": 10, "Scratch": "/"}})
    await operations.range()
    del pairs[3]
    with pytest.raises(ValueError, match="wrong keys"):
        await operations.range()


async def test_a_failing_system_has_no_time_and_one_without_the_feature_is_left_out(monkeypatch) -> None:
    turns = []

    @contextlib.asynccontextmanager
    async def prepared(row, side, plan):
        async def turn():
            turns.append(side.system.name)
            if side.system.name == "wrong" and turns.count("wrong") == 3:
                raise RefusedError("a wrong value")
            return {"done": 10, "seconds": len(turns), "members": 1, "client": 2}

        yield None if side.system.name == "older" else turn

    monkeypatch.setattr(runner, "prepared", prepared)
    scene = SimpleNamespace(check_leader=lambda: asyncio.sleep(0))
    sides = [SimpleNamespace(system=SimpleNamespace(name=name), scene=scene) for name in ("right", "wrong", "older")]
    figures = await runner.measure(RANGE, sides, runner.Plan(keys=1000, turns=3, seconds=0))
    assert turns == ["right", "wrong", "wrong", "right", "right", "wrong", "right"]
    assert figures == {
        "right": {"seconds": [0.4, 0.5, 0.7], "members": 0.1, "client": 0.2},
        "wrong": {"refused": "a wrong value"},
    }


@pytest.mark.slow
async def test_rows_of_kvctl_and_both_clients_run_on_real_members() -> None:
    rows = chosen("^(client-watch|sync-lock|kvctl-put)$", 1000)
    results = []
    await runner.run([System.build("plain")], rows, runner.Plan(keys=1000, turns=1, seconds=0), results.append)
    run = Run.of(results)
    assert run.refusals() == []
    assert [row for row in rows if run.seconds(row, "plain")] == rows
