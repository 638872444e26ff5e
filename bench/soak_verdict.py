"""Judges whether the resources of a soak test have levelled off, by the means of its last two thirds.

Means are used because the disk rises and falls with each compaction. With default settings nothing is released before
the store has reached its quota and the history its limit. Unless that has happened in the first third, the run shows
neither that a resource levels off nor that it leaks.
"""

import statistics
from typing import Any, Final, NamedTuple

from kvstore.common.idempotency import RETENTION_MS

Sample = dict[str, Any]
LEVEL = "levels off"
GROWS = "GROWS"
NOT_SHOWN = "NOT SHOWN"
FILLED_MINUTES: Final = 2 * RETENTION_MS / 60_000  # idempotency keys and message ids are remembered for this long


class Resource(NamedTuple):
    title: str
    share: float = 0.0  # the fraction by which the mean may rise
    slack: float = 0.0  # an absolute rise that is allowed on top of that
    kept: str = ""  # if set, the reason why the resource cannot level off within the run, and is not judged


RESOURCES: Final = {
    "rss_mb": Resource("memory, MiB", 0.05),
    "disk_mb": Resource("data directory, MiB", 0.1),
    "descriptors": Resource("descriptors", 0.1),
    "threads": Resource("threads", slack=24),  # three pools of eight start whenever the disk is first slow
    "tasks": Resource("asyncio tasks", slack=4),
    "idempotency_mb": Resource("idempotency keys, MiB", 0.1),
    "finished_tasks": Resource("finished tasks", kept="kept for a day, within the quota"),
    "shipped_mb": Resource("shipped log, MiB", kept="kept for three days, within a quarter of the free disk"),
}


def thirds(samples: list[Sample]) -> list[list[Sample]]:
    loaded = [one for one in samples if one["phase"] == "load"]
    return [loaded[len(loaded) * number // 3 : len(loaded) * (number + 1) // 3] for number in range(3)]


def why_not_shown(samples: list[Sample]) -> str:
    """Return why the last two thirds of the run are not a steady state, or "" if they are."""
    first = thirds(samples)[0]
    if not first or first[-1]["minute"] < FILLED_MINUTES:
        return f"the first third must last {FILLED_MINUTES:.0f} minutes, for which idempotency keys accumulate"
    if first[-1]["first_revision"] <= 1:
        return "no history was pruned in the first third; run longer or write more"
    return ""


def means(samples: list[Sample], name: str) -> list[float]:
    return [statistics.fmean([one[name] for one in third] or [0]) for third in thirds(samples)]


def verdict(samples: list[Sample], name: str) -> str:
    resource = RESOURCES[name]
    if resource.kept:
        return f"not judged: {resource.kept}"
    if why_not_shown(samples):
        return NOT_SHOWN
    _, middle, last = means(samples, name)
    return LEVEL if last <= middle * (1 + resource.share) + resource.slack else GROWS


def renewals(samples: list[Sample]) -> int:
    """Return the fewest renewals of a certificate that a member has shown under load."""
    counts = [one["renewals"] for one in samples if one["phase"] == "load"]
    return max(counts, default=0) - min(counts, default=0)


def has_passed(samples: list[Sample]) -> bool:
    judged = [name for name, resource in RESOURCES.items() if not resource.kept]
    return renewals(samples) > 0 and all(verdict(samples, name) == LEVEL for name in judged)


def strain(samples: list[Sample]) -> str:
    """Describe how busy the machine was, and how slow the calls were, in the samples under load."""
    loaded = [one for one in samples if one["phase"] == "load"]
    if not loaded:
        return ""
    busy = statistics.fmean(one["cpu_percent"] for one in loaded)
    latencies = [one["p99_ms"] / 1000 for one in loaded]
    return (
        f"The cores were {busy:.0f} % busy. The p99 latency of a sample of ten seconds was"
        f" {statistics.median(latencies):.2f} s in the median, and {max(latencies):.2f} s at most."
    )


def table(samples: list[Sample]) -> str:
    edges = {one["phase"]: one for one in samples}
    lines = [
        "| | before | first third | second third | last third | after | allowed rise | verdict |",
        "|---|--:|--:|--:|--:|--:|--:|---|",
    ]
    for name, resource in RESOURCES.items():
        before, after = (f"{edges[phase][name]:,.0f}" if phase in edges else "" for phase in ("before", "after"))
        allowed = f"{resource.share * 100:.0f} %" if resource.share else f"{resource.slack:.0f}" * (not resource.kept)
        cells = [resource.title, before, *(f"{mean:,.1f}" for mean in means(samples, name)), after, allowed]
        lines.append(f"| {' | '.join([*cells, verdict(samples, name)])} |")
    reason = why_not_shown(samples)
    return "\n".join([*lines, "", f"{NOT_SHOWN}: {reason}."] if reason else lines)
