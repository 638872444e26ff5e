"""Stores results as JSON lines in build/bench, and formats them as tables."""

import json
import statistics
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.builds import BUILDS, CHECKOUT, OWN_BUILD
from bench.rows import Row

RESULTS: Final = CHECKOUT / "build/bench"
FAILURES: Final = {"refused": "refused", "not_served": "not served", "not_installed": "not installed"}

Result = dict[str, Any]


def commit() -> str:
    """The current commit, with `-dirty` if the code has changed since, and `-compiled` inside that build."""

    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], capture_output=True, text=True, check=False, cwd=CHECKOUT).stdout

    changed = git("diff", "--name-only", "HEAD", "--", ":!*.md", ":!bench/results")  # publishing writes these
    name = git("describe", "--always").strip() or "unknown"
    return name + ("-dirty" if changed else "") + ("-compiled" if OWN_BUILD == "compiled" else "")


def append(rows: Iterable[Result], name: str) -> Path:
    """Adds rows to the file of this name."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    path = RESULTS / f"{name}.jsonl"
    with path.open("a") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)
    return path


def write(path: Path, rows: Iterable[Result]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def read(path: Path) -> list[Result]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@dataclass(frozen=True)
class Side:
    """The figures of one system for a row; medians of all rounds."""

    value: float | None = None
    spread: float = 0.0  # of the value: (largest - smallest) / median
    p99_ms: float | None = None
    cpu_us: float | None = None
    batch: float | None = None
    rounds: int = 0
    said: str = ""  # an external tool's own verdict: PASS or FAIL
    failure: str = ""  # why there is no value


@dataclass(frozen=True)
class Line:
    """A row with the figures of the other system and of one build."""

    row: Row
    build: str
    other: Side
    ours: Side

    @property
    def ratio(self) -> float | None:
        if self.ours.value is None or not self.other.value:
            return None
        return self.ours.value / self.other.value

    @property
    def must(self) -> float | None:
        return self.row.must if self.build == "compiled" or self.row.binds_plain else None

    @property
    def p99_ratio(self) -> float | None:
        if self.row.p99 is None or self.ours.p99_ms is None or not self.other.p99_ms:
            return None
        return self.ours.p99_ms / self.other.p99_ms

    @property
    def met(self) -> str:
        """Whether the row meets its target: "aim", "yes", "no" or "no (p99)".

        A row without figures has the reason instead, and a row without a target has the external tools' verdicts.
        """
        failure = self.ours.failure or self.other.failure
        if failure:
            return failure
        ratio = self.ratio
        if self.must is None or ratio is None:
            return f"{self.other.said} / {self.ours.said}" if self.ours.said else ""
        if not self._reaches(ratio, self.must):
            return "no"
        if self.row.p99 is not None and self.p99_ratio is not None and self.p99_ratio > self.row.p99:
            return f"no (p99 {self.p99_ratio:.2f})"
        return "aim" if self.row.aim is not None and self._reaches(ratio, self.row.aim) else "yes"

    def _reaches(self, ratio: float, asked: float) -> bool:
        return ratio <= asked if self.row.lower else ratio >= asked


def side(results: list[Result], system: str, row: Row) -> Side:
    """Return a system's figures for a row. There are none if any round has failed."""
    found = [one for one in results if one["system"] == system and one["measure"] == row.measure]
    failures = [label for one in found for kind, label in FAILURES.items() if kind in one]
    if failures:
        return Side(failure=failures[0])
    values = [one[row.metric] for one in found if row.metric in one]
    if not values:
        return Side()
    return Side(
        value=statistics.median(values),
        spread=spread(values),
        p99_ms=_median(found, "p99_ms"),
        cpu_us=_median(found, "cpu_us"),
        batch=_median(found, "batch"),
        rounds=len(values),
        said=("PASS" if found[-1]["passed"] else "FAIL") if "passed" in found[-1] else "",
    )


def _median(results: list[Result], name: str) -> float | None:
    values = [one[name] for one in results if name in one]
    return statistics.median(values) if values else None


def spread(values: list[float]) -> float:
    """(Largest - smallest) / median."""
    middle = statistics.median(values)
    return (max(values) - min(values)) / middle if middle else 0.0


def line(results: list[Result], row: Row, build: str) -> Line:
    return Line(row, build, side(results, row.other, row), side(results, build, row))


def builds(results: list[Result]) -> list[str]:
    return [build for build in BUILDS if any(one["system"] == build for one in results)]


def table(results: list[Result], rows: list[Row], *, targets: bool = True) -> str:
    """Return a Markdown table without its empty columns. The developers' targets are not shown in the manual."""
    found = [_cells(results, row, targets) for row in rows]
    head = [title for title in found[0] if any(cells[title] for cells in found)]
    return markdown(head, [[cells[title] for title in head] for cells in found])


def _cells(results: list[Result], row: Row, targets: bool) -> dict[str, str]:
    """Return the cells of a row by column title."""
    lines = [line(results, row, build) for build in builds(results)]
    other = side(results, row.other, row)
    sides = [other, *[one.ours for one in lines]]
    name = "" if row.other == "etcd" else f" ({row.other})"
    cells = {"row": row.name, "what": row.what, "other": value(other, row.unit) + name}
    cells |= {one.build: value(one.ours, row.unit) for one in lines}
    cells |= {f"{one.build} ratio": number(one.ratio, "{:.2f}") for one in lines}
    if targets:
        cells |= {"must": number(row.must, "{:.3g}"), "aim": number(row.aim, "{:.3g}")}
        cells |= {f"{one.build} met": one.met for one in lines}
    return cells | {
        "p99, ms": _joined([one.p99_ms for one in sides], "{:.1f}"),
        "CPU, us/op": _joined([one.cpu_us for one in sides], "{:.0f}"),
        "puts per entry": _joined([one.ours.batch for one in lines], "{:.1f}"),
        "spread": _joined([one.spread if one.rounds > 1 else None for one in sides], "{:.0%}"),
        "rounds": number(min([one.rounds for one in sides if one.rounds], default=None), "{}"),
    }


def markdown(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *rows])


def value(side_: Side, unit: str) -> str:
    if side_.value is None:
        return side_.failure or "-"
    return f"{side_.value:,.{0 if side_.value >= 100 else 2}f} {unit}".replace(" /s", "/s").strip()


def number(found: float | None, form: str) -> str:
    return "" if found is None else form.format(found)


def _joined(found: list[float | None], form: str) -> str:
    return "" if all(one is None for one in found) else " / ".join(number(one, form) or "-" for one in found)


def summary(found: list[Line]) -> str:
    """Say how many rows meet their targets, and which do not."""
    targeted = [line for line in found if line.must is not None]
    met = [line for line in targeted if line.met in {"yes", "aim"}]
    aims = [line for line in targeted if line.met == "aim"]
    text = f"{len(met)} of {len(targeted)} rows are met, {len(aims)} reach the aim."
    missed = [f"{line.row.name} ({line.met or 'not measured'})" for line in targeted if line not in met]
    return text + (f" Not met: {', '.join(missed)}." if missed else "")


def refused(results: list[Result]) -> list[str]:
    """Return a line with the reason for each refused measurement."""
    return [
        f"{one['system']} {one['measure']}, round {one['round'] + 1}: {one['refused']}"
        for one in results
        if "refused" in one
    ]
