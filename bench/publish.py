"""Publishes a run: it replaces the last run in bench/results, and in the tables of the manual and the README."""

from typing import Final

from bench import report
from bench.builds import BUILDS, CHECKOUT
from bench.report import Line, Result
from bench.rows import PUBLISHED, TABLES
from bench.runner import wanted
from tools.pages import filled

FOLDER: Final = CHECKOUT / "bench/results"
RUN: Final = FOLDER / "published.jsonl"
README: Final = CHECKOUT / "README.md"
PAGE: Final = CHECKOUT / "docs/reference/benchmarks.md"
HEADLINES: Final = {  # the rows of the README
    "go-put-1": "puts, 1 client",
    "go-put-50": "puts, 50 connections",
    "go-get-50": "linearizable gets, 50 connections",
    "go-kubernetes": "updates, watches and lists as Kubernetes makes them",
    "rtt30-leader-put": "median put with 30 ms between the members",
    "go-big-reads": "p99 of a put beside big reads",
    "go-big-delete": "longest put during a delete of 300,000 keys",
}


class UnpublishableError(Exception):
    """The results are not those of one complete run. The message says why."""


def check_commits(commits: set[str]) -> None:
    if len(commits) > 1:
        raise UnpublishableError(f"the results are from several commits: {', '.join(sorted(commits))}")
    if any("-dirty" in one for one in commits):
        raise UnpublishableError("the code differs from its commit; commit the changes first")


def publish(results: list[Result]) -> None:
    check_commits({one["commit"] for one in results})
    needed = wanted(PUBLISHED, list(BUILDS))
    if missing := needed - {(one["system"], one["measure"]) for one in results}:
        raise UnpublishableError(f"there are no results for {', '.join(sorted({name for _, name in missing}))}")
    report.write(RUN, results)
    PAGE.write_text(filled(PAGE, "bench", tables(results)))
    README.write_text(filled(README, "bench", headline(results)))


def tables(results: list[Result]) -> str:
    """Return the generated part of the manual's page."""
    sections = [f"### {title}\n\n{report.table(results, rows, targets=False)}" for title, rows in TABLES.items()]
    return "\n\n".join([_measured(results), *sections])


def headline(results: list[Result]) -> str:
    """Return the table of the README, with its caption."""
    rows = {row.name: row for row in PUBLISHED}
    cells = [
        [label, *[_cell(report.line(results, rows[name], build)) for build in BUILDS]]
        for name, label in HEADLINES.items()
    ]
    head = ["", "plain build (`pip install .`)", "compiled build (`make build`)"]
    return (
        f"{report.markdown(head, cells)}\n\n"
        "Each cell is the ratio of kvstore to etcd, followed by both figures. Three members and etcd's own Go client\n"
        f"share one machine. {_measured(results)}"
    )


def _cell(line: Line) -> str:
    if line.ratio is None:
        return "not measured"
    ours, other = (report.value(side, line.row.unit) for side in (line.ours, line.other))
    return f"**{line.ratio:.2f}\N{MULTIPLICATION SIGN}** ({ours} vs. {other})"


def _measured(results: list[Result]) -> str:
    etcd = next(one for one in results if one["system"] == "etcd")
    return f"Measured at {etcd['commit']} beside etcd {etcd['release']}, on {etcd['machine']}."
