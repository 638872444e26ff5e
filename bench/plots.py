"""Draws results as PNG files, by default in build/bench: ratios as bars, and latencies and series as curves."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bench.histogram import Histogram
from bench.report import RESULTS, Line, Result
from bench.rows import Row

if TYPE_CHECKING:
    from matplotlib.figure import Figure

COLORS: Final = {"kvstore": "#1f6fb4", "plain": "#7fb2dd", "compiled": "#1f6fb4", "etcd": "#d9822b"}
LATENCY_ROWS: Final = ("put-1", "put-50", "put-1000", "put-1m", "put-latency", "get-lin-50", "get-ser-50", "mix-50")
CURVE_PERCENTS: Final = [*range(1, 100), 99.5, 99.9, 99.95, 99.99]
DOTS_PER_INCH: Final = 80


def figure(width: float, height: float, *, rows: int = 1, columns: int = 1) -> tuple["Figure", list[Any]]:
    """Return a new figure and its axes. matplotlib is imported here because importing it is slow."""
    import matplotlib as mpl

    mpl.use("Agg")
    mpl.rcParams.update({"axes.grid": True, "grid.alpha": 0.3, "font.size": 9})
    from matplotlib.figure import Figure

    made = Figure(figsize=(width, height), layout="constrained")
    return made, list(made.subplots(rows, columns, squeeze=False).flat)


def save(made: "Figure", name: str) -> list[Path]:
    RESULTS.mkdir(parents=True, exist_ok=True)
    path = RESULTS / f"{name}.png"
    made.savefig(path, dpi=DOTS_PER_INCH)
    return [path]


def ratios(lines: list[Line]) -> list[Path]:
    """Plot our figures divided by the other system's, or the inverse where less is better."""
    drawn = [line for line in lines if line.ratio]
    if not drawn:
        return []
    made, [axes] = figure(9, 1.2 + 0.28 * len(drawn))
    for place, line in enumerate(drawn):
        assert line.ratio is not None
        bar = line.ratio.value
        axes.barh(place, bar - 1, left=1, color=COLORS[line.build if bar >= 1 else "etcd"], height=0.7)
        axes.annotate(f"{bar:.2f}", (1.01, place), xycoords=("axes fraction", "data"), va="center", fontsize=8)
    axes.axvline(1.0, color="k", lw=0.8)
    labels = [f"{line.row.name}, {line.build}" for line in drawn]
    axes.set_yticks(range(len(drawn)), labels)
    axes.set_ylim(len(drawn) - 0.4, -0.6)
    axes.set_xscale("log")
    axes.set_xticks([0.25, 0.5, 1, 2, 4, 8, 16], ["1/4", "1/2", "1", "2", "4", "8", "16"])
    axes.set_xlabel("kvstore relative to the other system (log scale; further right is better)")
    return save(made, "ratios")


def latencies(results: list[Result], rows: list[Row]) -> list[Path]:
    """Plot the latency percentiles of some rows as curves, over all rounds."""
    names = [name for name in LATENCY_ROWS if name in {row.measure for row in rows}]
    found = {name: _merged(results, name) for name in names}
    drawn = [name for name in names if found[name]]
    if not drawn:
        return []
    columns = min(4, len(drawn))
    made, axes = figure(3.4 * columns, 2.8 * -(-len(drawn) // columns), rows=-(-len(drawn) // columns), columns=columns)
    for place, name in enumerate(drawn):
        for system, histogram in found[name].items():
            milliseconds = [1000 * seconds for seconds in histogram.percentiles(CURVE_PERCENTS)]
            tail = [1 / (1 - percent / 100) for percent in CURVE_PERCENTS]
            axes[place].plot(tail, milliseconds, label=system, color=COLORS[system])
        axes[place].set(title=name, xscale="log", yscale="log", ylabel="ms")
        axes[place].set_xticks([2, 10, 100, 1000, 10000], ["50", "90", "99", "99.9", "99.99"])
        axes[place].set_xlabel("percentile")
        axes[place].legend()
    for unused in axes[len(drawn) :]:
        unused.axis("off")
    return save(made, "latency")


def _merged(results: Iterable[Result], name: str) -> dict[str, Histogram]:
    found: dict[str, Histogram] = {}
    for one in results:
        if one["measure"] == name and "histogram" in one:
            found.setdefault(one["system"], Histogram()).merge(Histogram(one["histogram"]))
    return found


@dataclass
class Panel:
    """A diagram with curves by label."""

    title: str
    x: str
    y: str
    curves: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    logarithmic: bool = True  # whether the x axis is logarithmic
    from_zero: bool = True  # whether the y axis starts at zero


def panels(found: list[Panel], name: str, *, columns: int = 2) -> list[Path]:
    """Draws several diagrams into one picture."""
    rows = -(-len(found) // columns)
    made, axes = figure(4.6 * columns, 2.9 * rows, rows=rows, columns=columns)
    for panel, place in zip(found, axes, strict=False):
        for label, points in panel.curves.items():
            xs = [x for x, _ in points]
            ys = [y for _, y in points]
            place.plot(xs, ys, marker="o" if panel.logarithmic else "", ms=4, label=label, color=COLORS.get(label))
        place.set(title=panel.title, xlabel=panel.x, ylabel=panel.y)
        if panel.logarithmic:
            place.set_xscale("log")
        if panel.from_zero:
            place.set_ylim(bottom=0)
        if len(panel.curves) > 1:
            place.legend()
    for unused in axes[len(found) :]:
        unused.axis("off")
    return save(made, name)
