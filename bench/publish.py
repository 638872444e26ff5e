"""Publishes a run: it replaces the last run in bench/results, and in the tables of the manual and the README."""

from dataclasses import asdict
from typing import Final

from bench import report
from bench.builds import BUILDS, CHECKOUT
from bench.measure import Effort
from bench.report import Line, Result
from bench.rows import HEADLINES, PUBLISHED, ROUNDS, Row
from tools.pages import filled

FOLDER: Final = CHECKOUT / "bench/results"
RUN: Final = FOLDER / "published.jsonl"
README: Final = CHECKOUT / "README.md"
PAGE: Final = CHECKOUT / "docs/reference/benchmarks.md"
FULL: Final = Effort(seconds=5.0, seed=5000)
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
    if any(one["effort"] != asdict(FULL) for one in results):
        raise UnpublishableError("some results were measured with other windows or sizes than the published ones")
    if lacking := [row.name for row in PUBLISHED if _rounds(results, row) < ROUNDS]:
        raise UnpublishableError(f"fewer than {ROUNDS} valid rounds of {', '.join(lacking)}; the same command resumes")
    report.write(RUN, results)
    PAGE.write_text(filled(PAGE, "bench", table(results)))
    README.write_text(filled(README, "bench", headline(results)))


def table(results: list[Result]) -> str:
    """Return the table of the manual's page, with its caption."""
    cells = [[*_cells(results, row), f"{_spread(results, row):.0%}", f"`{row.name}`"] for row in PUBLISHED]
    return f"{report.markdown([*HEAD, 'spread', 'row'], cells)}\n\n{_caption(results)}"


def headline(results: list[Result]) -> str:
    """Return the table of the README, with its caption."""
    return f"{report.markdown(HEAD, [_cells(results, row) for row in HEADLINES])}\n\n{_caption(results)}"


def _rounds(results: list[Result], row: Row) -> int:
    return min(report.side(results, system, row).rounds for system in (*row.peers, *BUILDS))


def _spread(results: list[Result], row: Row) -> float:
    return max(report.best_peer(results, row).spread, *[report.side(results, build, row).spread for build in BUILDS])


def _cells(results: list[Result], row: Row) -> list[str]:
    peer = report.peer_value(report.best_peer(results, row), row.unit)
    return [row.what, peer, *[_cell(report.line(results, row, build)) for build in BUILDS]]


def _cell(line: Line) -> str:
    ratio = report.number(line.ratio, "**{:.2f}\N{MULTIPLICATION SIGN}**")
    return f"{ratio} ({report.value(line.ours, line.row.unit)})"


def _caption(results: list[Result]) -> str:
    return "Measured by `make bench WHAT=publish` at {commit} with etcd {release}, on {machine}.".format_map(results[0])
