"""Tests medians, spreads, ratios, targets, tables and publishing."""

from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as bench_main
from bench import builds, pictures, plots, publish, report
from bench.rows import PUBLISHED, TABLES, Row, chosen
from bench.runner import wanted

PUT = Row("put-50", "put, 50 clients", "put-50", 1.6, 2.0, p99=1.0)
RSS = Row("rss-1m", "RSS", "size-1m", 0.5, 0.33, "rss_mb", "MB", lower=True)


def results(system: str, measure: str, *rounds: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"system": system, "measure": measure, "round": number, **one} for number, one in enumerate(rounds)]


def rates(system: str, *values: float, p99: float = 10.0) -> list[dict[str, Any]]:
    return results(system, "put-50", *({"rate": value, "p99_ms": p99, "cpu_us": 100.0} for value in values))


def line(found: list[dict[str, Any]], row: Row = PUT) -> report.Line:
    return report.line(found, row, "plain")


def test_rounds_are_summarized_by_median_and_spread() -> None:
    side = report.side(rates("plain", 90, 100, 130), "plain", PUT)
    assert (side.value, side.spread, side.rounds) == (100, 0.4, 3)
    assert report.spread([5.0]) == 0


@pytest.mark.parametrize(
    ("ours", "p99", "met"),
    [(100, 10, "no"), (159, 10, "no"), (160, 10, "yes"), (200, 10, "aim"), (200, 10.5, "no (p99 1.05)")],
)
def test_verdict_compares_the_rate_and_p99_with_their_targets(ours: float, p99: float, met: str) -> None:
    assert line(rates("etcd", 100) + rates("plain", ours, p99=p99)).met == met


@pytest.mark.parametrize(("ours", "met"), [(60, "no"), (50, "yes"), (33, "aim")])
def test_verdict_is_inverted_when_lower_is_better(ours: float, met: str) -> None:
    found = results("etcd", "size-1m", {"rss_mb": 100.0}) + results("plain", "size-1m", {"rss_mb": ours})
    assert line(found, RSS).met == met


def test_row_is_refused_if_any_round_is_refused() -> None:
    found = [*rates("etcd", 100, 100), *rates("plain", 900), *results("plain", "put-50", {"refused": "1 x 14"})]
    assert line(found).met == "refused"
    assert line(found).ratio is None
    assert "refused" in report.table(found, [PUT])
    assert report.refused(found) == ["plain put-50, round 1: 1 x 14"]
    assert "put-50 (refused)" in report.summary([line(found)])


def test_unsupported_measurement_is_reported_as_not_served() -> None:
    found = [*rates("etcd", 100), *results("plain", "put-50", {"not_served": "--cert-file"})]
    assert line(found).met == "not served"
    assert report.refused(found) == []


def test_table_has_columns_for_both_builds_and_no_empty_column() -> None:
    found = rates("etcd", 10_000, 11_000) + rates("plain", 10_500, 10_500, p99=7) + rates("compiled", 21_000, 21_000)
    head, _, row = report.table(found, [PUT]).splitlines()
    cells = dict(zip(head.split(" | "), row.split(" | "), strict=True))
    assert [cells[title] for title in ("other", "plain", "compiled")] == ["10,500/s", "10,500/s", "21,000/s"]
    assert [cells[title] for title in ("plain ratio", "compiled ratio", "compiled met")] == ["1.00", "2.00", "aim"]
    assert (cells["p99, ms"], cells["spread"]) == ("10.0 / 7.0 / 10.0", "10% / 0% / 0%")
    assert "puts per entry" not in cells


@pytest.mark.parametrize(("name", "met"), [("rtt2-leader-put", ""), ("rtt30-leader-put", "no")])
def test_plain_build_has_a_target_for_paced_puts_only_at_30_ms(name: str, met: str) -> None:
    found = results("etcd", name, {"p50_ms": 30.0}) + results("plain", name, {"p50_ms": 31.0})
    assert line(found, chosen(name)[0]).met == met


def test_appended_results_can_be_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    for one in rates("etcd", 1, 2):
        path = report.append([one], "abc")
    assert report.read(path) == rates("etcd", 1, 2)


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A stand-in for the files that publishing writes."""
    for name in ("README", "PAGE"):
        monkeypatch.setattr(publish, name, tmp_path / name)
        (tmp_path / name).write_text("<!-- bench -->\nold\n<!-- /bench -->\n")
    monkeypatch.setattr(publish, "RUN", tmp_path / "published.jsonl")
    monkeypatch.setattr(report, "RESULTS", tmp_path / "build")
    monkeypatch.setattr(report, "commit", lambda: "abc")
    monkeypatch.setattr(bench_main, "etcd_release", lambda: "3.7.4")
    monkeypatch.setattr(bench_main, "update_compiled", lambda: None)
    monkeypatch.setattr(plots, "ratios", lambda *_: [])
    monkeypatch.setattr(plots, "latencies", lambda *_: [])
    return tmp_path


def full_run() -> list[dict[str, Any]]:
    """Return results for every published row: 200 for the plain build, 300 for the compiled one, and 100 otherwise."""
    about = {"commit": "abc", "machine": "a machine", "effort": {"seconds": 2.0}, "release": "3.7.4"}
    metrics = {row.metric for row in PUBLISHED}
    return [
        one | about
        for system, name in sorted(wanted(PUBLISHED, ["plain", "compiled"]))
        for one in results(system, name, dict.fromkeys(metrics, {"plain": 200, "compiled": 300}.get(system, 100)))
    ]


def resume(monkeypatch: pytest.MonkeyPatch, found: list[dict[str, Any]], *flags: str) -> int:
    """Run the benchmark's program on the results of an earlier run, and return its exit code."""
    path = report.append(found, "abc-publish")
    monkeypatch.setattr("sys.argv", ["bench", "--rounds=1", *[flag.format(path) for flag in flags]])
    return bench_main.main()


def test_publishing_replaces_all_results_and_writes_a_table_for_each_subject(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish.RUN.write_text('{"commit": "older"}\n')
    assert resume(monkeypatch, full_run(), "--publish") == 0
    readme, page = ((tree / name).read_text().replace("\N{MULTIPLICATION SIGN}", "x") for name in ("README", "PAGE"))
    assert "| puts, 50 connections | **2.00x** (200/s vs. 100/s) | **3.00x** (300/s vs. 100/s) |" in readme
    assert page.count("Measured at abc beside etcd 3.7.4, on a machine.") == 1
    assert (page.count("\n### "), page.count(" | 2.00 | 3.00 | ")) == (len(TABLES), len(PUBLISHED))
    assert "must" not in page
    assert report.read(publish.RUN) == full_run()


@pytest.mark.parametrize("flags", [["--show={}"], ["--publish", "--row=put-50"]])
def test_nothing_is_published_without_the_flag_or_for_selected_rows(
    tree: Path, monkeypatch: pytest.MonkeyPatch, flags: list[str]
) -> None:
    assert resume(monkeypatch, full_run(), *flags) == 0
    assert "old" in publish.PAGE.read_text()
    assert not publish.RUN.exists()


@pytest.mark.parametrize(
    ("change", "reason"), [({"commit": "def"}, "several commits: abc, def"), ({"measure": "other"}, "no results for")]
)
def test_mixed_or_incomplete_results_are_not_published(tree: Path, change: dict[str, str], reason: str) -> None:
    first, *others = full_run()
    with pytest.raises(publish.UnpublishableError, match=reason):
        publish.publish([first | change, *others])
    assert not publish.RUN.exists()


@pytest.mark.parametrize(
    ("commit", "etcd", "reason"), [("abc-dirty", "3.7.4", "differs"), ("abc", "3.5.1", "begun with")]
)
def test_publishing_run_does_not_start_with_changed_code_or_another_etcd(
    tree: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], commit: str, etcd: str, reason: str
) -> None:
    monkeypatch.setattr(report, "commit", lambda: commit)
    monkeypatch.setattr(bench_main, "etcd_release", lambda: etcd)
    assert resume(monkeypatch, full_run(), "--publish") == 2
    assert reason in capsys.readouterr().err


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


def test_the_manual_shows_the_published_results() -> None:
    found = report.read(publish.RUN)
    assert publish.headline(found) in publish.README.read_text()
    assert publish.tables(found) in publish.PAGE.read_text()


def test_row_without_a_target_shows_the_tools_own_verdict() -> None:
    row = Row("check-perf-l", "check perf l", "check-perf-l")
    found = results("etcd", "check-perf-l", {"rate": 8000.0, "passed": True})
    found += results("plain", "check-perf-l", {"rate": 7000.0, "passed": False})
    assert line(found, row).met == "PASS / FAIL"


@pytest.mark.slow  # matplotlib starts fc-list
def test_the_pictures_of_the_manual_can_be_drawn_from_the_published_results(tmp_path: Path) -> None:
    names = [path.name for path in pictures.draw(tmp_path)]
    assert names == ["growth.png", "soak.png"]
    assert all((pictures.IMAGES / name).stat().st_size < 100_000 for name in names)
