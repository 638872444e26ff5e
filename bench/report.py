"""Stores results as JSON lines in build/bench, and formats them as tables."""

import json
import math
import statistics
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from bench.builds import BUILDS, CHECKOUT, OWN_BUILD
from bench.rows import Row
from bench.turns import Ratio

RESULTS: Final = CHECKOUT / "build/bench"
FAILURES: Final = {"refused": "refused", "not_served": "not served", "not_installed": "not installed"}
PEER_TITLES: Final = {"celery": "Celery", "nats": "NATS", "dbos-in-process": "DBOS"}

Result = dict[str, Any]


def commit() -> str:
    """The current commit, with `-dirty` if the code has changed since, and `-compiled` inside that build."""

    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], capture_output=True, text=True, check=False, cwd=CHECKOUT).stdout

    changed = git("diff", "--name-only", "HEAD", "--", ":!*.md", ":!tools/evidence/records")  # jobs write these
    name = git("describe", "--always").strip() or "unknown"
    return name + ("-dirty" if changed else "") + ("-compiled" if OWN_BUILD == "compiled" else "")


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
    """The figures of one system for a row; medians of all turns."""

    system: str = ""
    value: float | None = None
    p99_ms: float | None = None
    cpu_us: float | None = None
    turns: dict[tuple[int, int], float] = field(default_factory=dict)  # the values, by round and turn
    failure: str = ""  # why there is no value


@dataclass(frozen=True)
class Line:
    """A row with the figures of the other system and of one build."""

    row: Row
    build: str
    other: Side
    ours: Side

    @property
    def ratio(self) -> Ratio | None:
        """How many times better kvstore is: above 1, it has the higher rate, or the lower cost.

        There is no ratio if a turn's figure is zero or infinite, since that turn alone would decide a geometric mean.
        """
        above, below = (self.ours.turns, self.other.turns) if self.row.is_rate else (self.other.turns, self.ours.turns)
        if not all(0 < figure < math.inf for figure in (*above.values(), *below.values())):
            return None
        rounds = defaultdict(list)
        for turn in above.keys() & below.keys():
            rounds[turn[0]].append(above[turn] / below[turn])
        return Ratio.of_rounds([statistics.geometric_mean(ratios) for ratios in rounds.values()]) if rounds else None


def side(results: list[Result], system: str, row: Row) -> Side:
    """Return a system's figures for a row. There are none if any round has failed."""
    found = [one for one in results if one["system"] == system and one["measure"] == row.measure]
    failures = [label for one in found for kind, label in FAILURES.items() if kind in one]
    if failures:
        return Side(system, failure=failures[0])
    values = {(one["round"], one["turn"]): one[row.metric] for one in found if row.metric in one}
    if not values:
        return Side(system)
    return Side(
        system,
        value=statistics.median(values.values()),
        p99_ms=_median(found, "p99_ms"),
        cpu_us=_median(found, "cpu_us"),
        turns=values,
    )


def _median(results: list[Result], name: str) -> float | None:
    values = [one[name] for one in results if name in one]
    return statistics.median(values) if values else None


def line(results: list[Result], row: Row, build: str) -> Line:
    return Line(row, build, side(results, row.peer, row), side(results, build, row))


def builds(results: list[Result]) -> list[str]:
    return [build for build in BUILDS if any(one["system"] == build for one in results)]


def table(results: list[Result], rows: list[Row]) -> str:
    """Return the detailed Markdown table that a run prints, without its empty columns."""
    found = [_cells(results, row) for row in rows]
    head = [title for title in found[0] if any(cells[title] for cells in found)]
    return markdown(head, [[cells[title] for title in head] for cells in found])


def _cells(results: list[Result], row: Row) -> dict[str, str]:
    """Return the cells of a row by column title."""
    lines = [line(results, row, build) for build in builds(results)]
    other = side(results, row.peer, row)
    sides = [other, *[one.ours for one in lines]]
    cells = {"row": row.name, "what": row.what, "peer": peer_value(other, row.unit)}
    cells |= {one.build: value(one.ours, row.unit) for one in lines}
    cells |= {f"{one.build} ratio": str(one.ratio or "") for one in lines}
    return cells | {
        "p99, ms": _joined([one.p99_ms for one in sides], "{:.1f}"),
        "CPU, us/op": _joined([one.cpu_us for one in sides], "{:.0f}"),
        "turns": number(min([len(one.turns) for one in sides if one.turns], default=None), "{}"),
    }


def overlaps(earlier: list[Result], results: list[Result], rows: list[Row]) -> tuple[str, bool]:
    """Return a table of the ratios of two runs, and whether each interval of `results` overlaps an earlier one."""
    cells = []
    for row in rows:
        for build in builds(results):
            before = line(earlier, row, build).ratio
            now = line(results, row, build).ratio
            verdict = "yes" if before and now and before.overlaps(now) else "no"
            cells.append([row.name, build, str(before or "-"), str(now or "-"), verdict])
    head = ["row", "build", "earlier run", "this run", "intervals overlap"]
    return markdown(head, cells), {verdict for *_, verdict in cells} == {"yes"}


def markdown(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *rows])


def value(side_: Side, unit: str) -> str:
    if side_.value is None:
        return side_.failure or "-"
    return f"{side_.value:,.{0 if side_.value >= 100 else 1 if side_.value >= 10 else 2}f} {unit}".replace(
        " /s", "/s"
    ).strip()


def peer_value(peer: Side, unit: str) -> str:
    return f"{PEER_TITLES.get(peer.system, peer.system)} {value(peer, unit)}".strip()


def number(found: float | None, form: str) -> str:
    return "" if found is None else form.format(found)


def _joined(found: list[float | None], form: str) -> str:
    return "" if all(one is None for one in found) else " / ".join(number(one, form) or "-" for one in found)


def refused(results: list[Result]) -> list[str]:
    """Return a line with the reason for each refused measurement."""
    return [
        f"{one['system']} {one['measure']}, round {one['round'] + 1}: {one['refused']}"
        for one in results
        if "refused" in one
    ]
