"""Publishes a benchmark run: copies it to bench/results and rewrites the tables of the manual and the README.

bench/results holds one file per build. A run replaces the measurements that it contains and leaves the others, so
both sides of a ratio always come from the same run.
"""

import json
from typing import Final

from bench import report
from bench.report import Line, Result
from bench.rows import ROWS
from bench.runner import wanted
from tools.pages import filled

FOLDER: Final = report.CHECKOUT / "bench/results"
README: Final = report.CHECKOUT / "README.md"
PAGE: Final = report.CHECKOUT / "docs/reference/benchmarks.md"
BUILDS: Final = {"plain": "`pip install .`", "compiled": "`make build`"}  # and the command that produces each
HEADLINES: Final = {  # the rows of the README
    "go-put-1": "puts, 1 client",
    "go-put-50": "puts, 50 connections",
    "go-get-50": "linearizable gets, 50 connections",
    "go-kubernetes": "updates, watches and lists as Kubernetes makes them",
    "go-big-reads": "p99 of a put beside big reads",
    "go-big-delete": "longest put during a delete of 300,000 keys",
}

Runs = dict[str, list[Result]]  # by build


def publish(results: list[Result]) -> None:
    build = "compiled" if results[0]["commit"].endswith("-compiled") else "plain"
    replaced = {one["measure"] for one in results}
    kept = [one for one in published().get(build, []) if one["measure"] not in replaced]
    (FOLDER / f"{build}.jsonl").write_text("".join(json.dumps(one) + "\n" for one in [*kept, *results]))
    runs = published()
    PAGE.write_text(filled(PAGE, "bench", "\n\n".join(section(build, found) for build, found in runs.items())))
    README.write_text(filled(README, "bench", headline(runs)))


def published() -> Runs:
    paths = {build: FOLDER / f"{build}.jsonl" for build in BUILDS}
    return {build: report.read(path) for build, path in paths.items() if path.exists()}


def measured(results: list[Result]) -> list[Line]:
    """Return the rows for which both systems have results."""
    found = {(one["system"], one["measure"]) for one in results}
    return report.lines(results, [row for row in ROWS if wanted([row]) <= found])


def section(build: str, results: list[Result]) -> str:
    rounds = max(one["round"] for one in results) + 1
    windows = _listed([f"{one['effort']['seconds']:g} s" for one in results])
    return (
        f"### {build.capitalize()} build\n\n"
        f"Measured at {_commits(results)} against etcd {report.release(results)}, on {_machines(results)}.\n"
        f"Figures are medians of up to {rounds} rounds, with windows of {windows}.\n\n"
        f"{report.table(measured(results), targets=False)}"
    )


def headline(runs: Runs) -> str:
    """Return the table of the README, with its caption."""
    runs = {build: [one for one in results if one["measure"] in HEADLINES] for build, results in runs.items()}
    lines = {build: {line.row.name: line for line in measured(results)} for build, results in runs.items()}
    rows = [["", *(f"{build} build ({BUILDS[build]})" for build in runs)], ["---", *["--:"] * len(runs)]]
    rows += [[label, *(_cell(lines[build].get(name)) for build in runs)] for name, label in HEADLINES.items()]
    commits = "; ".join(f"{build} build at {_commits(results)}" for build, results in runs.items())
    everything = [one for results in runs.values() for one in results]
    etcd = _listed([report.release(results) for results in runs.values()])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows) + (
        f"\n\nEach cell is the ratio of kvstore to etcd {etcd} in the same run, followed by both figures.\n"
        f"Three members and etcd's own Go client share one machine ({_machines(everything)}).\n"
        f"Measured: {commits}.\n"
        "The machine's speed differed between the runs, so compare the builds by their ratios."
    )


def _cell(line: Line | None) -> str:
    if line is None or line.ratio is None:
        return "not measured"
    ours, other = (report.value(side, line.row.unit) for side in (line.ours, line.other))
    return f"**{line.ratio:.2f}\N{MULTIPLICATION SIGN}** ({ours} vs. {other})"


def _commits(results: list[Result]) -> str:
    return _listed([one["commit"].removesuffix("-compiled") for one in results])


def _machines(results: list[Result]) -> str:
    return _listed([one.get("machine", "an unrecorded machine") for one in results])


def _listed(words: list[str]) -> str:
    return " and ".join(dict.fromkeys(words))
