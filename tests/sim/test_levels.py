"""Tests the command that runs all levels of simulation."""

from math import inf
from types import SimpleNamespace

import pytest

from tests.sim import levels
from tests.sim.levels import Level, play


def test_levels_share_the_cpu_time_until_it_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    spent = {"cheap": 0, "costly": 0}

    def costing(name: str, seconds: int, percent: int) -> Level:
        def run(seed: int) -> str:
            spent[name] += seconds
            return ""

        return Level(percent, run, "")

    monkeypatch.setattr(levels, "time", SimpleNamespace(process_time=lambda: sum(spent.values())))
    assert play({"cheap": costing("cheap", 1, 25), "costly": costing("costly", 5, 75)}, 1, inf, minutes=1) == 0
    assert spent == {"cheap": 15, "costly": 45}


def test_each_seed_is_new_and_their_number_is_limited() -> None:
    seeds: list[int] = []
    level = Level(50, lambda seed: seeds.append(seed) or "", "")
    assert play({"first": level, "second": level}, 7, seeds_max=3, minutes=inf) == 0
    assert seeds == [7, 8, 9]


def test_first_violation_ends_the_run_and_is_printed_first(capsys: pytest.CaptureFixture[str]) -> None:
    level = Level(100, lambda seed: "write 3 was applied twice\ndetails" if seed > 8 else "", "tests.sim.member {}")
    assert play({"member": level}, 7, inf, inf) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[:3] == ["write 3 was applied twice", "details", "repro: python -m tests.sim.member 9"]
