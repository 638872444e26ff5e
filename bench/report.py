"""Stores results as JSON lines in build/bench, and formats them as tables."""

import json
import statistics
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.rows import Row

ROOT: Final = Path(__file__).parent.parent
# `make bench WHAT=compiled` runs in a copy of the checkout, which the next build deletes.
CHECKOUT: Final = ROOT.parents[1] if ROOT.match("build/compiled") else ROOT
RESULTS: Final = CHECKOUT / "build/bench"
FAILURES: Final = {"refused": "refused", "not_served": "not served", "not_installed": "not installed"}

Result = dict[str, Any]


def commit() -> str:
    """The current commit, with `-dirty` if files have changed since, and `-compiled` in that build."""
    done = subprocess.run(
        ["git", "describe", "--always", "--dirty"], capture_output=True, text=True, check=False, cwd=ROOT
    )
    return (done.stdout.strip() or "unknown") + ("-compiled" if any(ROOT.glob("*__mypyc.*")) else "")


def append(rows: Iterable[Result], name: str) -> Path:
    """Adds rows to the file of this name."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    path = RESULTS / f"{name}.jsonl"
    with path.open("a") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)
    return path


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
    """A row with the figures of both systems."""

    row: Row
    other: Side
    ours: Side

    @property
    def ratio(self) -> float | None:
        if self.ours.value is None or not self.other.value:
            return None
        return self.ours.value / self.other.value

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
        if self.row.must is None or ratio is None:
            return f"{self.other.said} / {self.ours.said}" if self.ours.said else ""
        if not self._reaches(ratio, self.row.must):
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


def lines(results: list[Result], rows: list[Row]) -> list[Line]:
    return [Line(row, side(results, row.other, row), side(results, "kvstore", row)) for row in rows]


def table(found: list[Line], *, targets: bool = True) -> str:
    """Return a Markdown table. The developers' targets are shown in the terminal but not in the manual."""
    head = ["row", "what", "other", "kvstore", "ratio", *(["must", "aim", "met"] if targets else [])]
    head += ["p99 ms, other / kvstore", "CPU us/op, other / kvstore", "spread, other / kvstore", "puts per entry"]
    out = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    for line in found:
        row, other, ours = line.row, line.other, line.ours
        name = "" if row.other == "etcd" else f" ({row.other})"
        cells = [row.name, row.what, value(other, row.unit) + name, value(ours, row.unit), number(line.ratio, "{:.2f}")]
        if targets:
            cells += [number(row.must, "{:.3g}"), number(row.aim, "{:.3g}"), line.met]
        cells += [pair(other.p99_ms, ours.p99_ms, "{:.1f}"), pair(other.cpu_us, ours.cpu_us, "{:.0f}")]
        spreads = [one.spread if one.rounds > 1 else None for one in (other, ours)]
        cells += [pair(spreads[0], spreads[1], "{:.0%}")]
        cells += [number(ours.batch, "{:.1f}")]
        out.append("| " + " | ".join(cells) + " |")
    return "\n".join(out)


def release(results: list[Result]) -> str:
    """Return the version of the measured etcd. Results that name none come from the packaged etcd."""
    return next((one["release"] for one in results if "release" in one), "3.5.1")


def value(side_: Side, unit: str) -> str:
    if side_.value is None:
        return side_.failure or "-"
    return f"{side_.value:,.{0 if side_.value >= 100 else 2}f} {unit}".replace(" /s", "/s").strip()


def number(found: float | None, form: str) -> str:
    return "" if found is None else form.format(found)


def pair(one: float | None, two: float | None, form: str) -> str:
    return "" if one is None and two is None else f"{number(one, form) or '-'} / {number(two, form) or '-'}"


def summary(found: list[Line]) -> str:
    """Say how many rows meet their targets, and which do not."""
    targeted = [line for line in found if line.row.must is not None]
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
