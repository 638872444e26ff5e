"""Writes Prometheus's text format, and pauses regularly so that the event loop can serve requests.

prometheus_client's own writer never pauses, and could block the event loop for more than a second.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from prometheus_client.metrics_core import Metric
from prometheus_client.samples import Sample
from prometheus_client.utils import floatToGoString

from kvstore.store.state.mvcc.slices import Budget

_STEP_SAMPLES: Final = 256  # the number of samples between two chances to yield to the event loop


async def render(families: Iterable[Metric], budget: Budget) -> bytes:
    """Return the text of the metrics. A family may come in several parts, which are joined."""
    parts_by_head: dict[str, list[bytes]] = {}
    for family in families:
        head = _head(family)
        parts = parts_by_head.setdefault(head, [head.encode()])
        for start in range(0, len(family.samples), _STEP_SAMPLES):
            samples = family.samples[start : start + _STEP_SAMPLES]
            parts.append("".join(map(_line, samples)).encode())
            await budget.pause_if_spent()
    return b"".join([part for parts in parts_by_head.values() for part in parts])


def _head(family: Metric) -> str:
    name = f"{family.name}_total" if family.type == "counter" else family.name
    # A counter whose name lacks _total is built without a type (`short_counter` in families.py).
    kind = "counter" if family.type == "unknown" else family.type
    return f"# HELP {name} {_escaped(family.documentation)}\n# TYPE {name} {kind}\n"


def _line(sample: Sample) -> str:
    value: str = floatToGoString(sample.value)  # type: ignore[no-untyped-call]
    if not sample.labels:
        return f"{sample.name} {value}\n"
    labels = ",".join(map(_label, sorted(sample.labels.items())))
    return f"{sample.name}{{{labels}}} {value}\n"


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n")


@lru_cache(maxsize=1024)  # neighbouring samples share most of their labels
def _label(label: tuple[str, str]) -> str:
    name, text = label
    quoted = _escaped(text).replace('"', '\\"')
    return f'{name}="{quoted}"'
