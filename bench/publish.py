"""Publishes a run: it replaces the last run in bench/results, and in the tables of the manual and the README."""

from typing import Final

from bench import report
from bench.builds import BUILDS, CHECKOUT
from bench.measure import Effort
from bench.report import Line, Result
from bench.rows import HEADLINES, MEASURES, PUBLISHED, STAGES, Row
from tools.pages import filled

FOLDER: Final = CHECKOUT / "bench/results"
RUN: Final = FOLDER / "published.jsonl"
README: Final = CHECKOUT / "README.md"
PAGE: Final = CHECKOUT / "docs/reference/benchmarks.md"
FULL: Final = Effort(seed=5000)  # each stage has its own length of a turn
HEAD: Final = ["", "compared with", *[f"{build} build" for build in BUILDS]]


class UnpublishableError(Exception):
    """The results are not those of one complete run. The message says why."""


def check_commits(commits: set[str]) -> None:
    if len(commits) > 1:
        raise UnpublishableError(f"the results are from several commits: {', '.join(sorted(commits))}")
    if any("-dirty" in one for one in commits):
        raise UnpublishableError("the code differs from its commit; commit the changes first")


def publish(results: list[Result]) -> None:
    check_commits({one["commit"] for one in results})
    if lacking := [row.name for row in PUBLISHED if not _is_complete(results, row)]:
        raise UnpublishableError(f"valid turns are missing in {', '.join(lacking)}; the same command resumes")
    report.write(RUN, [{name: one[name] for name in one if name not in ("effort", "histogram")} for one in results])
    PAGE.write_text(filled(PAGE, "bench", table(results)))
    README.write_text(filled(README, "bench", headline(results)))


def table(results: list[Result]) -> str:
    """Return the table of the manual's page, with its caption."""
    cells = [[*_cells(results, row), f"`{row.name}`"] for row in PUBLISHED]
    return f"{report.markdown([*HEAD, 'row'], cells)}\n\n{_caption(results)}"


def headline(results: list[Result]) -> str:
    """Return the table of the README, with its caption."""
    return f"{report.markdown(HEAD, [_cells(results, row) for row in HEADLINES])}\n\n{_caption(results)}"


def _is_complete(results: list[Result], row: Row) -> bool:
    stage = STAGES[MEASURES[row.measure].stage]
    sides = [report.side(results, system, row) for system in (*row.peers, *BUILDS)]
    return all(len(side.turns) >= stage.rounds * stage.turns for side in sides)


def _cells(results: list[Result], row: Row) -> list[str]:
    peer = report.peer_value(report.best_peer(results, row), row.unit)
    return [row.what, peer, *[_cell(report.line(results, row, build)) for build in BUILDS]]


def _cell(line: Line) -> str:
    ratio = line.ratio
    assert ratio is not None
    median = f"{ratio.median:.2f}\N{MULTIPLICATION SIGN}"
    verdict = f"**level**, {median}" if ratio.is_level else f"**{median}**"
    return f"{verdict} ({ratio.bounds}), {report.value(line.ours, line.row.unit)}"


def _caption(results: list[Result]) -> str:
    return (
        "Measured on {build} beside etcd {release}, by `make bench WHAT=publish` on {machine}.\n"
        "A ratio is the median over alternating turns, with its 95 % interval. It is level if that interval includes 1."
    ).format_map(results[0])
