"""Turns the results of the benchmark into figures for `make evidence`, and those into the manual's tables."""

from collections import defaultdict
from pathlib import Path
from typing import Final

from bench import report
from bench.builds import BUILDS
from bench.measure import Effort
from bench.report import Line, Result
from bench.rows import IN_README, PUBLISHED, Row
from tests.support.figures import note, note_missing

FULL: Final = Effort()  # each stage has its own length of a turn
HEAD: Final = ["", "compared with", *[f"{build} build" for build in BUILDS]]
METRICS: Final = {"p99_ms", "cpu_us", *[row.metric for row in PUBLISHED]}


def packed(results: list[Result]) -> list[Result]:
    """Return a figure for each measurement and system of one round, with a list of the turns for each metric."""
    series: dict[tuple[str, str], Result] = defaultdict(lambda: defaultdict(list))
    for result in results:
        for metric in sorted(METRICS & result.keys()):
            series[result["measure"], result["system"]][metric].append(float(f"{result[metric]:.6g}"))
    return [{"measure": measure, "system": system, "turns": turns} for (measure, system), turns in series.items()]


def unpacked(rounds: list[list[Result]]) -> list[Result]:
    return [
        {"measure": figure["measure"], "system": figure["system"], "round": number, "turn": turn, metric: value}
        for number, figures in enumerate(rounds)
        for figure in figures
        for metric, values in figure["turns"].items()
        for turn, value in enumerate(values)
    ]


def note_results(results: list[Result]) -> None:
    """A round in which a system has failed gives no figures."""
    failures = [result for result in results if report.FAILURES.keys() & result]
    for result in failures:
        note_missing(f"{result['measure']} on {result['system']}")
    if not failures:
        for figure in packed(results):
            note(**figure)


def read_run(path: Path) -> list[Result]:
    """Read a file of build/bench, or the benchmark's records of `make evidence`."""
    lines = report.read(path)
    if lines and "figures" in lines[0]:
        return unpacked([attempt["figures"] for attempt in lines if attempt["result"] == "passed"])
    return lines


def table(results: list[Result], rows: list[Row] = PUBLISHED) -> str:
    """Return the table of the manual's page."""
    return report.markdown([*HEAD, "row"], [[*_cells(results, row), f"`{row.name}`"] for row in rows])


def headline(results: list[Result]) -> str:
    """Return the table of the README, which leaves the intervals and our own rates to the manual."""
    rows = []
    for row in IN_README:
        peer = report.peer_value(report.side(results, row.peer, row), row.unit)
        rows.append([row.what, peer, *[_factor(report.line(results, row, build)) for build in BUILDS]])
    return report.markdown(HEAD, rows)


def _factor(line: Line) -> str:
    if line.ratio is None:
        return "no ratio"
    factor = f"{line.ratio.value:.2f}\N{MULTIPLICATION SIGN}"
    return f"{factor}, inconclusive" if line.ratio.is_inconclusive else f"**{factor}**"


def _cells(results: list[Result], row: Row) -> list[str]:
    peer = report.peer_value(report.side(results, row.peer, row), row.unit)
    return [row.what, peer, *[_cell(report.line(results, row, build)) for build in BUILDS]]


def _cell(line: Line) -> str:
    if not line.row.peer:
        turns = line.ours.turns.values()
        return f"{min(turns):.2f} to {max(turns):.2f}, lower is better"
    ratio = line.ratio
    value = report.value(line.ours, line.row.unit)
    if ratio is None:
        return f"no ratio, {value}"
    factor = f"{ratio.value:.2f}\N{MULTIPLICATION SIGN}"
    if ratio.is_inconclusive:
        return f"{factor} ({ratio.bounds}), inconclusive, {value}"
    return f"**{factor}** ({ratio.bounds}), {value}"
