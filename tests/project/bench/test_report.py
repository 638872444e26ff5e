"""Tests medians, ratios, tables and publishing."""

import math
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as bench_main
from bench import builds, publish, report
from bench.rows import MEASURES, PUBLISHED, STAGES, Row
from bench.runner import wanted
from bench.turns import Ratio

PUT = Row("go-put-50", "put, 50 clients", "go-put-50")
RSS = Row("rss-1m", "RSS", "size-1m", "rss_mb", "MiB")


def results(system: str, measure: str, *rounds: dict[str, Any]) -> list[dict[str, Any]]:
    about = {"system": system, "measure": measure, "turn": 0}
    return [{**about, "round": number, **one} for number, one in enumerate(rounds)]


def rates(system: str, *values: float, p99: float = 10.0) -> list[dict[str, Any]]:
    return results(system, "go-put-50", *({"rate": value, "p99_ms": p99, "cpu_us": 100.0} for value in values))


def line(found: list[dict[str, Any]], row: Row = PUT) -> report.Line:
    return report.line(found, row, "plain")


def test_ratio_of_a_round_is_the_geometric_mean_of_its_paired_turns() -> None:
    found = rates("etcd", 10, 100, 200) + rates("plain", 10, 100, 1600)[::-1]
    paired = line([one | {"round": 0, "turn": one["round"]} for one in found])
    assert (paired.other.value, paired.ours.value) == (100, 100)
    assert paired.ratio == Ratio(pytest.approx(2), None)


@pytest.mark.parametrize("figure", [0, math.inf])
def test_turn_of_zero_or_infinity_leaves_the_row_without_a_ratio(figure: float) -> None:
    assert line(rates("etcd", 100, figure, 100) + rates("plain", 200, 200, 200)).ratio is None
    found = rates("etcd", 100, 100, 100) + rates("plain", 200, figure, 200)
    assert "| no ratio, 200/s |" in publish.table(found, [PUT])


def test_ratio_is_above_1_for_a_higher_rate_and_for_a_lower_cost() -> None:
    assert line(rates("etcd", 100) + rates("plain", 200)).ratio == Ratio(2, None)
    found = results("etcd", "size-1m", {"rss_mb": 100.0}) + results("plain", "size-1m", {"rss_mb": 25.0})
    assert line(found, RSS).ratio == Ratio(4, None)


def test_row_is_refused_if_any_round_is_refused() -> None:
    found = [*rates("etcd", 100, 100), *rates("plain", 900), *results("plain", "go-put-50", {"refused": "1 x 14"})]
    assert line(found).ours.failure == "refused"
    assert line(found).ratio is None
    assert "refused" in report.table(found, [PUT])
    assert report.refused(found) == ["plain go-put-50, round 1: 1 x 14"]


def test_unsupported_measurement_is_reported_as_not_served() -> None:
    found = [*rates("etcd", 100), *results("plain", "go-put-50", {"not_served": "--cert-file"})]
    assert line(found).ours.failure == "not served"
    assert report.refused(found) == []


def test_table_has_columns_for_both_builds_and_no_empty_column() -> None:
    found = rates("etcd", 10_000, 11_000) + rates("plain", 10_500, 10_500, p99=7) + rates("compiled", 21_000, 21_000)
    head, _, row = report.table(found, [PUT]).splitlines()
    cells = dict(zip(head.split(" | "), row.split(" | "), strict=True))
    assert [cells[title] for title in ("peer", "plain", "compiled")] == ["etcd 10,500/s", "10,500/s", "21,000/s"]
    assert [cells[title].split()[0] for title in ("plain ratio", "compiled ratio")] == ["1.00", "2.00"]
    assert cells["p99, ms"] == "10.0 / 7.0 / 10.0"
    without_latencies = results("etcd", "go-put-50", {"rate": 1}) + results("plain", "go-put-50", {"rate": 1})
    assert "p99" not in report.table(without_latencies, [PUT])


def test_appended_results_can_be_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    for one in rates("etcd", 1, 2):
        path = report.append([one], "abc")
    assert report.read(path) == rates("etcd", 1, 2)


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(report, "RESULTS", tmp_path / "build")
    return tmp_path


def full_run() -> list[dict[str, Any]]:
    """Return results for every published row: 200 for the plain build, 300 for the compiled one, and 100 otherwise."""
    figures = {"plain": 200, "compiled": 300}
    metrics = {row.metric for row in PUBLISHED}
    return [
        one | {"turn": turn}
        for system, name in sorted(wanted(PUBLISHED, ["plain", "compiled"]))
        for one in results(
            system, name, *[dict.fromkeys(metrics, figures.get(system, 100))] * STAGES[MEASURES[name].stage].rounds
        )
        for turn in range(STAGES[MEASURES[name].stage].turns)
    ]


def show(monkeypatch: pytest.MonkeyPatch, found: list[dict[str, Any]], *flags: str) -> int:
    """Run the benchmark's program on the results of an earlier run, and return its exit code."""
    path = report.append(found, "run")
    monkeypatch.setattr("sys.argv", ["bench", *[flag.format(path) for flag in flags]])
    return bench_main.main()


def test_both_tables_come_from_the_packed_rounds() -> None:
    run = full_run()
    found = publish.unpacked([publish.packed([one for one in run if one["round"] == number]) for number in range(3)])
    readme, page = (draw(found).replace("\N{MULTIPLICATION SIGN}", "x") for draw in (publish.headline, publish.table))
    assert "| puts, 50 clients | etcd 100/s | **2.00x** | **3.00x** |" in readme
    assert "| etcd 100/s | **2.00x** (2.00 to 2.00), 200/s | **3.00x** (3.00 to 3.00), 300/s |" in page
    assert "| **0.33x** (0.33 to 0.33), 300 MiB | `rss-idle` |" in page
    assert page.count("x**") == 2 * sum(bool(row.peer) for row in PUBLISHED)
    assert "| 300.00 to 300.00, lower is better | `topics-batch-1` |" in page


def test_published_row_is_inconclusive_if_its_interval_includes_1() -> None:
    run = [one | {"rate": 90 + 20 * one["round"]} if one["system"] == "plain" else one for one in full_run()]
    assert "| 1.09\N{MULTIPLICATION SIGN} (0.69 to 1.72), inconclusive, 110/s |" in publish.table(run)
    assert "| 1.09\N{MULTIPLICATION SIGN}, inconclusive |" in publish.headline(run)


@pytest.mark.parametrize(
    ("earlier", "code"), [(range(113, 119), 0), (range(115, 121), 1), (range(104, 110), 1), ([112], 1), ([], 1)]
)
def test_comparison_of_two_runs_succeeds_only_if_their_intervals_overlap(
    tree: Path, monkeypatch: pytest.MonkeyPatch, earlier: list[int], code: int
) -> None:
    etcd = rates("etcd", *[100] * 6)
    path = report.append(etcd + rates("plain", *earlier), "earlier")
    assert show(monkeypatch, etcd + rates("plain", *range(110, 116)), "--show={}", f"--compare={path}") == code


def test_compiled_copy_is_current_only_with_the_same_sources_and_the_released_wheel(tmp_path: Path) -> None:
    names = ["setup.py", "raft/node.py", "dist/a.whl", "copy/setup.py", "copy/raft/node.py", "copy/a.whl"]
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("same")
    assert builds.is_current(tmp_path / "copy", tmp_path)
    for name in names:
        (tmp_path / name).write_text("changed")
        assert not builds.is_current(tmp_path / "copy", tmp_path)
        (tmp_path / name).write_text("same")


@pytest.mark.slow
def test_copy_without_a_repository_is_compiled_from_its_own_files(tmp_path: Path) -> None:
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/__init__.py").touch()
    real = (builds.ROOT / "tools/build_compiled.py").read_text()
    (tmp_path / "tools/build_compiled.py").write_text(real.replace("main(*sys.argv[1:])", "copy_checkout(COPY)"))
    (tmp_path / ".gitignore").write_text("ignored")
    (tmp_path / "ignored").touch()
    builds.update_compiled(tmp_path)
    assert {path.name for path in builds.builds_of(tmp_path)["compiled"].iterdir()} == {".gitignore", "tools"}
