"""Writes Prometheus's text format, and pauses regularly so that the event loop can serve requests.

prometheus_client's own writer never pauses, and could block the event loop for more than a second.
"""

from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from typing import Any, Final

from prometheus_client.utils import floatToGoString

from kvstore.operations.gateway.metrics.families import Buckets, Metric
from kvstore.store.state.mvcc.slices import Budget

_STEP_SERIES: Final = 128  # the number of series between two chances to yield to the event loop

_number: Final = lru_cache(maxsize=256)(floatToGoString)  # most series are zero


async def render(metrics: Iterable[Metric], budget: Budget) -> bytes:
    """Return the text of the metrics. A metric may come in several parts, which are joined."""
    parts_by_name: dict[str, list[bytes]] = {}
    for metric in metrics:
        name = metric.name
        if name not in parts_by_name:
            head = f"# HELP {name} {_escaped(metric.help_text)}\n# TYPE {name} {metric.kind}\n"
            parts_by_name[name] = [head.encode()]
        write = _histogram_lines if metric.kind == "histogram" else _lines
        for start in range(0, len(metric.series), _STEP_SERIES):
            parts_by_name[name].append(write(name, metric.labels, metric.series[start : start + _STEP_SERIES]).encode())
            await budget.pause_if_spent()
    return b"".join([part for parts in parts_by_name.values() for part in parts])


def _lines(name: str, labels: Sequence[str], series: list[tuple[tuple[str, ...], Any]]) -> str:
    line = _template(name, *labels).format
    return "".join([line(*map(_label_value, values), _number(number)) for values, number in series])


def _histogram_lines(name: str, labels: Sequence[str], series: list[tuple[tuple[str, ...], Buckets]]) -> str:
    parts = []
    for values, (bounds, counts, total) in series:
        buckets = [((*values, bound), count) for bound, count in zip(_bound_texts(bounds), counts, strict=True)]
        parts += [
            _lines(f"{name}_bucket", (*labels, "le"), buckets),
            _lines(f"{name}_count", labels, [(values, counts[-1])]),
            _lines(f"{name}_sum", labels, [(values, total)]),
        ]
    return "".join(parts)


@cache
def _template(name: str, *labels: str) -> str:
    """Return the format of a line, whose arguments are the labels' values and the number: up{{a="{1}",z="{0}"}} {2}."""
    pairs = ",".join(f'{label}="{{{labels.index(label)}}}"' for label in sorted(labels))
    series = name + "{{" + pairs + "}}" if labels else name
    return f"{series} {{{len(labels)}}}\n"


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n")


@lru_cache(maxsize=1024)  # neighbouring series share most of their labels
def _label_value(text: str) -> str:
    return _escaped(text).replace('"', '\\"')


@cache
def _bound_texts(bounds: tuple[float, ...]) -> list[str]:
    return [*map(_as_go, bounds), "+Inf"]


def _as_go(value: float) -> str:
    """Format a bucket's bound exactly as etcd does, because it becomes a label value: 0.25, 1024, 1.048576e+06."""
    if value < 1e6:
        return f"{value:.10g}"
    digits, _, exponent = f"{value:.9e}".partition("e")
    return f"{digits.rstrip('0').rstrip('.')}e{exponent}"
