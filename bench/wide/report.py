"""The tables of the wide benchmark. A result has a row, and each system's seconds and CPU seconds for one step."""

import statistics
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from bench.report import Result, markdown
from bench.wide.rows import START, Row
from bench.wide.sides import ETCD

GROWTH_MAX: Final = 15  # for ten times the input; a few short turns cannot tell 10 from 13
WORST: Final = 10
INTERFACES: Final = {"go": "Go", "json": "JSON", "kvctl": "kvctl", "client": "`Client`", "sync": "`SyncClient`"}
LEGEND: Final = (
    "A ratio is etcd's time divided by kvstore's, so below 1 kvstore loses. "
    "With several callers, a time is that between two results."
)


def duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    unit, factor = ("s", 1) if seconds >= 0.9995 else ("ms", 1e3) if seconds >= 0.0009995 else ("us", 1e6)
    return f"{seconds * factor:.3g} {unit}"


def _number(value: float | None, digits: int = 2) -> str:
    return "-" if value is None else f"{value:.{digits}f}"


@dataclass(frozen=True)
class Run:
    figures: dict[Row, dict[str, Result]]  # by row and system

    @classmethod
    def of(cls, results: list[Result]) -> Run:
        return cls({Row(**result["row"]): result["systems"] for result in results})

    @cached_property
    def systems(self) -> list[str]:
        """The first is the one that the others are compared with: etcd, or else the first build."""
        names = dict.fromkeys(name for systems in sorted(self.figures.values(), key=len)[::-1] for name in systems)
        return sorted(names, key=lambda name: name != ETCD)

    @property
    def builds(self) -> list[str]:
        return [name for name in self.systems if name != ETCD]

    def _figure(self, row: Row, system: str) -> Result:
        return self.figures.get(row, {}).get(system, {})

    def seconds(self, row: Row, system: str) -> float | None:
        turns: list[float] = self._figure(row, system).get("seconds", [])
        return statistics.median(turns) if turns else None

    def ratio(self, row: Row, build: str) -> float | None:
        """Return the median, over the turns, of the first system's time divided by the build's."""
        theirs, ours = (self._figure(row, system).get("seconds") for system in (self.systems[0], build))
        return statistics.median(a / b for a, b in zip(theirs, ours, strict=True)) if theirs and ours else None

    def growth(self, row: Row, system: str) -> float | None:
        """Return the row's time divided by its time at a tenth of the size."""
        large, small = self.seconds(row, system), self.seconds(replace(row, size=row.size // 10), system)
        return large / small if large and small and row.size >= 10 else None

    def is_start(self, row: Row, build: str) -> bool:
        """Whether a process's start takes more than half of the row's time."""
        if row.interface != START.interface:
            return False
        return not row.size or (self.seconds(row, build) or 0) < 2 * (self.seconds(START, build) or 0)

    def ratios(self, build: str) -> dict[Row, float]:
        return {row: ratio for row in self.figures if (ratio := self.ratio(row, build))}

    def refusals(self) -> list[str]:
        return [
            f"{row.name} on {name}: {figure['refused']}"
            for row, systems in self.figures.items()
            for name, figure in systems.items()
            if "refused" in figure
        ]

    def _time_cell(self, row: Row, system: str) -> str:
        return "refused" if "refused" in self._figure(row, system) else duration(self.seconds(row, system))

    def _ratio_cell(self, row: Row, build: str) -> str:
        is_marked = self.seconds(row, build) and self.is_start(row, build)
        return _number(self.ratio(row, build)) + (" (start)" if is_marked else "")

    def line(self, row: Row) -> str:
        """Return a row's times, to show the progress of a run."""
        times = ", ".join(f"{name} {self._time_cell(row, name)}" for name in self.figures[row])
        return f"{row.name:36} {times or 'skipped'}"

    def table(self) -> str:
        """Return all rows. A cell with several figures has one for each system."""
        rows = [
            [
                row.name,
                *[self._time_cell(row, name) for name in self.systems],
                *[self._ratio_cell(row, build) for build in self.systems[1:]],
                *[
                    " / ".join(duration(self._figure(row, name).get(part)) for name in self.systems)
                    for part in ("members", "client")
                ],
                " / ".join(_number(self.growth(row, name), 1) for name in self.systems),
            ]
            for row in sorted(self.figures, key=lambda row: (row.family, row.size))
        ]
        ratios = [f"{self.systems[0]} / {build}" for build in self.systems[1:]]
        return markdown(["row", *self.systems, *ratios, "members' CPU", "client's CPU", "growth"], rows)

    def summary(self) -> str:
        """Return the median, the wins and the worst rows, as the manual shows them."""
        ratios = {build: ratios for build in self.builds if (ratios := self.ratios(build))}
        if not ratios or ETCD not in self.systems:
            return ""
        lowest: dict[Row, float] = {}
        for build, of_build in ratios.items():
            for row, ratio in of_build.items():
                if not self.is_start(row, build):
                    lowest[row] = min(ratio, lowest.get(row, ratio))
        worst = [
            [
                INTERFACES[row.interface],
                row.title,
                duration(self.seconds(row, ETCD)),
                *[f"{self._ratio_cell(row, build)}, {self._time_cell(row, build)}" for build in ratios],
                f"`{row.name}`",
            ]
            for row in sorted(lowest, key=lowest.__getitem__)[:WORST]
        ]
        worst_head = ["by", "the worst rows that no process's start dominates", ETCD, *ratios, "row"]
        return f"{self.totals()}\n\n{markdown(worst_head, worst)}\n\n{LEGEND}"

    def totals(self) -> str:
        """Return each build's median and its numbers of wins and of clear losses, as the README shows them."""
        head = ["build", "median", "wins", "below 0.5", "of these, not due to a process's start"]
        return markdown(head, [self._totals(build) for build in self.builds if self.ratios(build)])

    def _totals(self, build: str) -> list[str]:
        ratios = self.ratios(build)
        wins = sum(ratio > 1 for ratio in ratios.values())
        low = [row for row, ratio in ratios.items() if ratio < 0.5]
        unexcused = sum(not self.is_start(row, build) for row in low)
        median = statistics.median(ratios.values())
        return [build, f"{median:.2f}", f"{wins} of {len(ratios)}", str(len(low)), str(unexcused)]

    def scaling(self) -> str:
        """Say for each build whether ten times the input takes at most about ten times the time."""
        lines = []
        for build in self.builds:
            growths = {row.name: growth for row in self.figures if (growth := self.growth(row, build))}
            steep = [f"{name} ({growth:.0f})" for name, growth in growths.items() if growth > GROWTH_MAX]
            if growths:
                lines.append(
                    f"{build}: ten times the input takes at most {GROWTH_MAX} times the time in "
                    f"{len(growths) - len(steep)} of {len(growths)} rows{', but not in ' if steep else ''}"
                    f"{', '.join(steep)}."
                )
        return "\n".join(lines)
