"""Tests medians, spreads, ratios, targets, tables and publishing."""

from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from bench import pictures, plots, publish, report
from bench.__main__ import conclude
from bench.rows import ROWS, Row

PUT = Row("put-50", "put, 50 clients", "put-50", 1.6, 2.0, p99=1.0)
RSS = Row("rss-1m", "RSS", "size-1m", 0.5, 0.33, "rss_mb", "MB", lower=True)


def results(system: str, measure: str, *rounds: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"system": system, "measure": measure, "round": number, **one} for number, one in enumerate(rounds)]


def rates(system: str, *values: float, p99: float = 10.0) -> list[dict[str, Any]]:
    return results(system, "put-50", *({"rate": value, "p99_ms": p99, "cpu_us": 100.0} for value in values))


def line(found: list[dict[str, Any]], row: Row = PUT) -> report.Line:
    [one] = report.lines(found, [row])
    return one


def test_rounds_are_summarized_by_median_and_spread() -> None:
    side = report.side(rates("kvstore", 90, 100, 130), "kvstore", PUT)
    assert (side.value, side.spread, side.rounds) == (100, 0.4, 3)
    assert report.spread([5.0]) == 0


@pytest.mark.parametrize(
    ("ours", "p99", "met"),
    [(100, 10, "no"), (159, 10, "no"), (160, 10, "yes"), (200, 10, "aim"), (200, 10.5, "no (p99 1.05)")],
)
def test_verdict_compares_the_rate_and_p99_with_their_targets(ours: float, p99: float, met: str) -> None:
    assert line(rates("etcd", 100) + rates("kvstore", ours, p99=p99)).met == met


@pytest.mark.parametrize(("ours", "met"), [(60, "no"), (50, "yes"), (33, "aim")])
def test_verdict_is_inverted_when_lower_is_better(ours: float, met: str) -> None:
    found = results("etcd", "size-1m", {"rss_mb": 100.0}) + results("kvstore", "size-1m", {"rss_mb": ours})
    assert line(found, RSS).met == met


def test_row_is_refused_if_any_round_is_refused() -> None:
    found = [*rates("etcd", 100, 100), *rates("kvstore", 900), *results("kvstore", "put-50", {"refused": "1 x 14"})]
    assert line(found).met == "refused"
    assert line(found).ratio is None
    assert "refused" in report.table([line(found)])
    assert report.refused(found) == ["kvstore put-50, round 1: 1 x 14"]
    assert "put-50 (refused)" in report.summary([line(found)])


def test_unsupported_measurement_is_reported_as_not_served() -> None:
    found = [*rates("etcd", 100), *results("kvstore", "put-50", {"not_served": "--cert-file"})]
    assert line(found).met == "not served"
    assert report.refused(found) == []


def test_the_table_has_a_line_for_each_row() -> None:
    text = report.table([line(rates("etcd", 10_000, 11_000) + rates("kvstore", 21_000, 21_000))])
    head, rule, row = text.splitlines()
    assert head.count("|") == rule.count("|") == row.count("|")
    for cell in ("10,500/s", "21,000/s", "2.00", "aim", "10.0 / 10.0", "100 / 100", "10% / 0%"):
        assert f"| {cell} |" in row


def test_appended_results_can_be_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    for one in rates("etcd", 1, 2):
        path = report.append([one], "abc")
    assert report.read(path) == rates("etcd", 1, 2)


def test_every_headline_refers_to_an_existing_row() -> None:
    assert publish.HEADLINES.keys() <= {row.name for row in ROWS}


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A stand-in for the files that publishing writes."""
    for name in ("README", "PAGE"):
        monkeypatch.setattr(publish, name, tmp_path / name)
        (tmp_path / name).write_text("<!-- bench -->\nold\n<!-- /bench -->\n")
    monkeypatch.setattr(publish, "FOLDER", tmp_path)
    monkeypatch.setattr(plots, "ratios", lambda *_: [])
    monkeypatch.setattr(plots, "latencies", lambda *_: [])
    return tmp_path


def run(commit: str, measure: str, etcd: float, ours: float) -> list[dict[str, Any]]:
    about = {"commit": commit, "machine": "a machine", "effort": {"seconds": 5.0}, "release": "3.7.4"}
    found = results("etcd", measure, {"rate": etcd}) + results("kvstore", measure, {"rate": ours})
    return [one | about for one in found]


def test_run_without_publish_leaves_the_source_tree_unchanged(tree: Path) -> None:
    assert report.RESULTS.is_relative_to(report.CHECKOUT / "build")
    before = {path: path.read_text() for path in tree.iterdir()}
    conclude(run("abc", "put-50", 100, 200), [PUT], Namespace(publish=False))
    assert {path: path.read_text() for path in tree.iterdir()} == before


def test_publishing_replaces_only_the_measured_rows_of_its_build(tree: Path) -> None:
    for results_ in (
        run("abc", "go-put-1", 100, 110) + run("abc", "go-put-50", 100, 900),
        run("abc-compiled", "go-put-50", 200, 600),
        run("def", "go-put-50", 400, 800),
    ):
        conclude(results_, ROWS, Namespace(publish=True))
    readme, page = ((tree / name).read_text().replace("\N{MULTIPLICATION SIGN}", "x") for name in ("README", "PAGE"))
    assert "| puts, 1 client | **1.10x** (110/s vs. 100/s) | not measured |" in readme
    assert "| puts, 50 connections | **2.00x** (800/s vs. 400/s) | **3.00x** (600/s vs. 200/s) |" in readme
    assert "plain build at abc and def; compiled build at abc." in readme
    assert "Measured at abc against etcd 3.7.4, on a machine." in page
    assert page.count("\n| go-put-") == 3
    assert "must" not in page


def test_the_manual_shows_the_published_results() -> None:
    runs = publish.published()
    assert publish.headline(runs) in publish.README.read_text()
    for build, found in runs.items():
        assert publish.section(build, found) in publish.PAGE.read_text()


def test_row_without_a_target_shows_the_tools_own_verdict() -> None:
    row = Row("check-perf-l", "check perf l", "check-perf-l")
    found = results("etcd", "check-perf-l", {"rate": 8000.0, "passed": True})
    found += results("kvstore", "check-perf-l", {"rate": 7000.0, "passed": False})
    assert line(found, row).met == "PASS / FAIL"


def test_the_pictures_of_the_manual_can_be_drawn_from_the_published_results(tmp_path: Path) -> None:
    names = [path.name for path in pictures.draw(tmp_path)]
    assert names == ["growth.png", "soak.png"]
    assert all((pictures.IMAGES / name).stat().st_size < 100_000 for name in names)
