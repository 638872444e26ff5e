"""`make bench WHAT=growth`: measures puts/s and p99 by the number of keys, members and connections.

    python -m bench.growth [--quick] [--only SYSTEM] [--what keys,members,connections] [--keys N]
    python -m bench.growth --tenfold [--keys N]    gets and puts at a tenth of the keys and at all (tenfold.py)

All puts are of new keys. For keys and members there are 100 connections with 10 calls each, for connections one call
on each.

Three members serve 1,000 concurrent calls. The gets are linearizable, and of random keys. The two systems run one
after the other, and rates differ widely between runs, so compare each system's rates only with its own. It goes up to
ten million keys, five members and 5,000 connections. `--tenfold` uses one member whose files are locked in memory,
since three stores may exceed the page cache.
"""

import argparse
import asyncio
import dataclasses
import signal
import sys
from collections.abc import AsyncIterator
from typing import Any, Final

from bench import plots, report, tenfold
from bench.__main__ import event_loop
from bench.clusters import cluster
from bench.measure import QUICK, Effort, Numbers, RefusedError, Scene, closed, restart, seed
from bench.progress import Progress
from bench.rows import MEASURES, PUT

KEYS: Final = (10_000, 100_000, 1_000_000, 10_000_000)
MEMBERS: Final = (3, 5)
CONNECTIONS: Final = (1, 10, 100, 1000, 5000)
QUICK_KEYS: Final = 100_000
BY_KEYS: Final = {  # what else is measured for each number of keys
    "gets": "gets/s",
    "ranges": "ranges of 1,000 keys/s",
    "rss_mb": "memory, MB",
    "disk_mb": "disk, MB",
    "restart_s": "restart, s",
}
LABELS: Final = {"keys": "keys in the store", "members": "members", "connections": "connections, one call on each"}

Point = tuple[int, Numbers]


async def keys(system: str, effort: Effort) -> AsyncIterator[Point]:
    """Yield the results for each number of keys, each measured on a new cluster."""
    for count in [one for one in KEYS if one <= effort.keys]:
        async with cluster(system) as (members, leader):
            scene = Scene(members, leader, effort)
            await seed(scene, count)
            found = await MEASURES["size-1m"].run(scene)
            found["gets"] = (await MEASURES["get-lin-1000"].run(scene))["rate"]
            found["ranges"] = (await MEASURES["range-1000"].run(scene))["rate"]
            found["restart_s"] = (await restart(scene))["restart_s"]
            yield count, await closed(scene, PUT, connections=100, each=10) | found  # last, since it adds keys


async def sizes(system: str, effort: Effort) -> AsyncIterator[Point]:
    """Yield the results for each number of members, each measured on a new cluster."""
    for size in MEMBERS:
        async with cluster(system, size=size) as (members, leader):
            scene = Scene(members, leader, effort)
            await seed(scene, effort.seed)
            yield size, await closed(scene, PUT, connections=100, each=10)


async def connections(system: str, effort: Effort) -> AsyncIterator[Point]:
    """Yield the results for each number of connections to one cluster, with one call in flight per connection."""
    async with cluster(system) as (members, leader):
        scene = Scene(members, leader, effort)
        await seed(scene, effort.seed)
        for count in CONNECTIONS:
            yield count, await closed(scene, PUT, connections=count)


SERIES: Final = {"keys": keys, "members": sizes, "connections": connections}


async def measure(names: list[str], systems: list[str], effort: Effort, keep: Any) -> None:
    """Measures these series and gives each result to `keep`."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    for name in names:
        for system in systems:
            try:
                async for x, numbers in SERIES[name](system, effort):
                    keep(
                        {"bench": "growth", "measure": f"{name} {x:,}", "series": name, "x": x, "system": system},
                        numbers,
                    )
            except (RefusedError, OSError, RuntimeError, TimeoutError) as error:
                keep({"bench": "growth", "measure": name, "series": name, "system": system}, {"refused": str(error)})


def draw(results: list[dict[str, Any]]) -> list[Any]:
    """Draws a diagram for each figure of each series."""
    found = []
    for name, label in LABELS.items():
        points = [one for one in results if one["series"] == name and "rate" in one]
        for metric, title in ({"rate": "puts/s", "p99_ms": "p99, ms"} | (BY_KEYS if name == "keys" else {})).items():
            panel = plots.Panel(f"{title} by {name}", label, title, logarithmic=name != "members")
            for one in [one for one in points if metric in one]:
                panel.curves.setdefault(one["system"], []).append((one["x"], one[metric]))
            if panel.curves:
                found.append(panel)
    return list(plots.panels(found, "growth", columns=3)) if found else []


def table(results: list[dict[str, Any]]) -> str:
    lines = ["| puts by | | kvstore /s | p99 ms | etcd /s | p99 ms | ratio |", "|---|---|---|---|---|---|---|"]
    for series, x in dict.fromkeys((one["series"], one["x"]) for one in results if "rate" in one):
        at = {one["system"]: one for one in results if (one["series"], one.get("x")) == (series, x) and "rate" in one}
        cells = [series, f"{x:,}"]
        for system in ("kvstore", "etcd"):
            one = at.get(system)
            cells += [f"{one['rate']:,.0f}", f"{one['p99_ms']:.1f}"] if one else ["-", "-"]
        cells.append(f"{at['kvstore']['rate'] / at['etcd']['rate']:.2f}" if {"kvstore", "etcd"} <= set(at) else "-")
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


def by_keys(results: list[dict[str, Any]]) -> str:
    lines = [f"| keys | system | {' | '.join(BY_KEYS.values())} |", "|--:|---|" + "--:|" * len(BY_KEYS)]
    for one in sorted([one for one in results if "gets" in one], key=lambda one: one["x"]):
        cells = [f"{one[name]:,.{1 if name == 'restart_s' else 0}f}" for name in BY_KEYS]
        lines.append(f"| {one['x']:,} | {one['system']} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench.growth", description="puts/s and p99 by keys, members, connections")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test with few keys")
    parser.add_argument("--only", choices=["etcd", "kvstore"], help="measure this system only")
    parser.add_argument("--what", default=",".join(SERIES), help="a list of keys, members, connections")
    parser.add_argument(
        "--keys", type=int, default=max(KEYS), help="maximum number of keys; ten million need 25 GB of disk"
    )
    parser.add_argument("--tenfold", action="store_true", help="only compare a member with one of a tenth of its keys")
    options = parser.parse_args()
    names = [name for name in SERIES if name in options.what.split(",")]
    effort = dataclasses.replace(QUICK, keys=QUICK_KEYS) if options.quick else Effort(keys=options.keys)
    if options.tenfold:
        event_loop()(tenfold.measure(effort, 2 if options.quick else tenfold.TURNS))
        return 0
    commit = report.commit()
    progress = Progress()
    results: list[dict[str, Any]] = []

    def keep(point: dict[str, Any], numbers: Numbers) -> None:
        results.append({"bench": "growth", "commit": commit, **point, **numbers})
        report.append(results[-1:], f"{commit}-growth")
        progress.finished(results[-1])

    try:
        event_loop()(measure(names, [options.only] if options.only else ["etcd", "kvstore"], effort, keep))
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("\ninterrupted; the results so far are kept")
    print(f"\n{table(results)}\n\n{by_keys(results)}\n")
    for path in draw(results):
        print(f"plot: {path}")
    return 1 if any("refused" in one for one in results) else 0


if __name__ == "__main__":
    sys.exit(main())
