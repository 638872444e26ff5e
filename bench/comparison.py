"""`python -m bench.comparison`: what the periodic comparison of a large store costs three members under load.

The members run twice on the same data, without comparisons and with the default settings. Each time, ten clients
overwrite 500 random keys a second, and a bystander at each member makes 200 serializable reads a second.

A round over a large store takes longer than a window, which then covers a part of it. So the CPU time of a whole round
is extrapolated from the keys that `kvctl check`, which computes the same hashes, compares on the idle cluster.
That figure includes what the members use when idle, which matters only on a busy machine.
"""

import argparse
import asyncio
import contextlib
import json
import random
import shutil
import time
from functools import partial
from pathlib import Path
from typing import Final

from bench import kept
from bench.__main__ import MACHINE, event_loop
from bench.bystander import CALL_SECONDS, bystander
from bench.clusters import Members
from bench.cpu import cpu_seconds
from bench.large import put_directly, random_value
from bench.messages import PUT, RANGE, Keys, field
from bench.report import commit, markdown
from kvstore.operations.consistency.periodic_check import POLL_SECONDS, START_SECONDS
from kvstore.pb.peer_pb2 import CheckRequest, CheckResponse
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.data.folders import StateFolders
from kvstore.store.state.mvcc.store import MvccStore

KEYS: Final = Keys()
CHECK: Final = "/kvstore.v1.Peers/Check"
ENTRY_KEYS: Final = 1000
WRITERS: Final = 10
NO_COMPARISONS: Final = ("--corrupt-check-time=0",)
ROUND_ENDED: Final = "compared the members"

Figures = dict[str, float]


def make_members(folder: Path, flags: tuple[str, ...]) -> Members:
    """The stores have the members' URLs, so a kept folder is always used with the same ports."""
    members = Members("kvstore", folder, flags=["--log-level=info", *flags])
    urls = folder / "urls.json"
    if not urls.exists():
        urls.write_text(json.dumps([members.urls, members.peer_urls]))
    members.urls, members.peer_urls = json.loads(urls.read_text())
    members.listen_peer_urls = members.peer_urls
    return members


async def fill(count: int, value_bytes: int, folder: Path) -> None:
    """Write the keys into the store of one stopped member, and give the others that store."""
    members = make_members(folder, NO_COMPARISONS)
    try:
        await members.start()
    finally:
        await members.close()
    first, *others = [StateFolders(members.data_dir(number)).open_current() for number in range(members.size)]
    with contextlib.closing(MvccStore.open(first)) as store:
        for start in range(0, count, ENTRY_KEYS):
            numbers = range(start, min(start + ENTRY_KEYS, count))
            await put_directly(store, {KEYS.key(number): random_value(value_bytes) for number in numbers})
        await store.flush()
        while store.engine.merges_left:
            await store.budget().stall()
    for other in others:
        shutil.rmtree(other)
        kept.clone(first, other)


async def round_cpu_seconds(members: Members, count: int, seconds: float) -> Figures:
    cpu_before = cpu_seconds(members.pids)
    deadline = time.monotonic() + seconds
    request = CheckRequest()
    while True:
        part = CheckResponse.FromString(await members.ask(0, CHECK, request.SerializeToString(), CALL_SECONDS))
        assert not part.disputed, part
        assert not any(member.wrong or member.error for member in part.members), part
        request.key = part.next_key
        if not part.next_key or time.monotonic() > deadline:
            break
    share = int(part.next_key.removeprefix(KEYS.prefix).rstrip(b"\0")) / count if part.next_key else 1
    cpu_each = (cpu_seconds(members.pids) - cpu_before) / members.size
    return {"CPU time of a whole round, s per member": cpu_each / share, "extrapolated from % of the keys": 100 * share}


async def under_load(members: Members, leader: int, count: int, options: argparse.Namespace) -> Figures:
    """Measure one window. It ends early if a round does."""

    def put() -> bytes:
        return field(1, KEYS.key(random.randrange(count))) + field(2, random_value(options.value_bytes))

    def get() -> bytes:
        return RangeRequest(key=KEYS.key(0), serializable=True).SerializeToString()

    async with contextlib.AsyncExitStack() as clients:
        enter = clients.enter_async_context
        puts = [await enter(bystander(members.urls[leader], PUT, put, pause=0.02)) for _ in range(WRITERS)]
        gets = [await enter(bystander(url, RANGE, get, pause=0.005)) for url in members.urls]
        cpu_before = cpu_seconds(members.pids)
        began = time.monotonic()
        while time.monotonic() < began + options.seconds and ROUND_ENDED not in members.log_tail(leader):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        seconds = time.monotonic() - began
        cpu_each = (cpu_seconds(members.pids) - cpu_before) / members.size

    figures = {"window, s": seconds, "CPU, % of a core per member": 100 * cpu_each / seconds}
    for title, by_client in ("put", puts), ("bystander's read", gets):
        durations = sorted(duration for client in by_client for duration in client)
        figures[f"{title}: per second"] = len(durations) / seconds
        figures[f"{title}: p99, ms"] = 1000 * durations[len(durations) * 99 // 100]
        figures[f"{title}: longest, ms"] = 1000 * durations[-1]
    return figures


async def measure(folder: Path, count: int, options: argparse.Namespace, compares: bool) -> Figures:
    with kept.working_copy(folder) as copy:
        members = make_members(copy, () if compares else NO_COMPARISONS)
        try:
            leader = await members.start()
            await asyncio.sleep(START_SECONDS + POLL_SECONDS)  # the round after the start begins
            figures = await under_load(members, leader, count, options)
            return figures if compares else figures | await round_cpu_seconds(members, count, options.seconds)
        finally:
            await members.close()


async def run(options: argparse.Namespace) -> None:
    count = int(options.gibibytes * 2**30 / options.value_bytes)
    folder = options.folder / f"comparison-{count}-{options.value_bytes}"
    await kept.keep(folder, partial(fill, count, options.value_bytes))
    without = await measure(folder, count, options, compares=False)
    during = await measure(folder, count, options, compares=True)
    rows = [[name, f"{without[name]:,.1f}", f"{during[name]:,.1f}"] for name in during]
    print(f"{commit()} on {MACHINE}: {count:,} keys with values of {options.value_bytes:,} bytes\n")
    print(markdown(["", "without comparisons", "during a round"], rows), end="\n\n")
    for name in sorted(without.keys() - during.keys()):
        print(f"{name}: {without[name]:,.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.comparison", description=__doc__)
    parser.add_argument("--gibibytes", type=float, default=2, help="of values; the disk needs three times as much")
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=45, help="the longest window")
    kept.add_folder_option(parser)
    event_loop()(run(parser.parse_args()))


if __name__ == "__main__":
    main()
