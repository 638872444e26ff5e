"""`make bench WHAT=aged`: a member's CPU time for each kind of read: fresh, aged, and aged ten times as much.

The three members of a system take turns. A cost is the median of several calls after a warm-up, and counts all threads.
A stall is the most CPU time that the main thread uses while a small get waits. It is measured in the warm-up, so it
includes the very first call.

A call that coincides with a compaction in RocksDB's threads, which removes tombstones once, seems to cost more than
it does. The median is of nine calls.

With `--keys N`, the aged store has been through these steps. etcd gets those that it supports.

1. N keys come and go under one prefix. The store is compacted, and their history pruned.
2. N/10 keys expire, N/20 messages are published, and N/50 tasks run.
3. N keys come and go among 1,000 pods, and ten hot keys change N/4 times. The store is compacted at *the old
   revision*.
4. Ten other keys change N/2 times.
5. The member restarts, and N/50 keys of a lock come and go. *The recent revision* follows.

`--keys 200000` ages ten times as much as the default.
"""

import argparse
import asyncio
import statistics
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench import kept
from bench.__main__ import MACHINE, event_loop
from bench.aged.ageing import age, use_lock
from bench.aged.reads import Read, Reads
from bench.clusters import Members, etcd_release
from bench.report import commit, markdown
from kvstore.client import Client

CALLS: Final = 9
WARM_UP_CALLS: Final = 20
WARM_UP_SECONDS_MAX: Final = 0.3
IDLE_MS: Final = 15  # a member is idle if it uses less CPU time than this in half a second


class Subject(NamedTuple):
    pid: int
    client: Client
    reads: dict[str, Read]


def process_ms(pid: int) -> float:
    return 1000 * time.clock_gettime(~pid << 3 | 2)  # Linux's ID of the process's CPU clock


def main_thread_ms(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


async def until_idle(pid: int) -> None:
    for _ in range(120):
        before = process_ms(pid)
        await asyncio.sleep(0.5)
        if process_ms(pid) - before < IDLE_MS:
            return


@asynccontextmanager
async def running(system: str, folder: Path, code: Path | None) -> AsyncIterator[tuple[Members, Client]]:
    members = Members(system, folder, size=1, code=code)
    try:
        await members.start()
        async with Client(members.urls, timeout=120) as client:
            yield members, client
    finally:
        await members.close()


async def fill(system: str, keys: int, code: Path | None, folder: Path) -> None:
    async with running(system, folder, code) as (members, client):
        await age(client, members.urls[0], keys, is_etcd=system == "etcd")
        await until_idle(members.pids[0])


async def prepare(stack: AsyncExitStack, system: str, keys: int, options: argparse.Namespace) -> Subject:
    folder = options.folder / f"aged-{system}-{keys}"
    await kept.keep(folder, partial(fill, system, keys, options.code))
    copy = stack.enter_context(kept.working_copy(folder))
    members, client = await stack.enter_async_context(running(system, copy, options.code))
    await use_lock(client, keys // 50)  # now, because a restart may empty the memtable
    await client.lease_grant(3600, lease=1)
    old = (await client.get("compacted")).kvs[0].mod_revision
    recent = (await client.put("probe", "", lease=1)).header.revision
    await client.put("pods/0001/live", "changed")
    await until_idle(members.pids[0])
    reads = Reads(members, client, old, recent, lease=1)
    own = {} if system == "etcd" else reads.of_kvstore()
    return Subject(members.pids[0], client, own | reads.of_etcd())  # the lock comes last, since it makes revisions


async def warm_up(subject: Subject, read: Read) -> float:
    """Repeat the read, and return the longest stall in milliseconds."""
    longest = 0.0
    deadline = time.monotonic() + WARM_UP_SECONDS_MAX
    for _ in range(WARM_UP_CALLS):
        reading = asyncio.ensure_future(read())
        while not reading.done():
            before = main_thread_ms(subject.pid)
            await subject.client.get("probe", serializable=True)
            longest = max(longest, main_thread_ms(subject.pid) - before)
        await reading
        if time.monotonic() > deadline:
            break
    return longest


async def costs(subjects: list[Subject], name: str) -> list[float]:
    samples: dict[int, list[float]] = defaultdict(list)
    for _ in range(CALLS):
        for subject in subjects:
            before = process_ms(subject.pid)
            await subject.reads[name]()
            await asyncio.sleep(0.002)  # the kernel updates the clock when the member goes to sleep
            samples[subject.pid].append(process_ms(subject.pid) - before)
    return [statistics.median(values) for values in samples.values()]


async def run(options: argparse.Namespace) -> None:
    ages = 0, options.keys, 10 * options.keys
    head = ["CPU time, ms"]
    rows: dict[str, list[str]] = defaultdict(list)
    for system in [options.only] if options.only else ["kvstore", "etcd"]:
        head += [f"etcd {etcd_release()}: fresh" if system == "etcd" else "fresh", *[f"{keys:,}" for keys in ages[1:]]]
        if system == "kvstore":
            head += ["worst / fresh", "longest stall"]
        async with AsyncExitStack() as stack:
            subjects = [await prepare(stack, system, keys, options) for keys in ages]
            for name in subjects[0].reads:
                stall = max([await warm_up(subject, subject.reads[name]) for subject in subjects])
                fresh, *aged = await costs(subjects, name)
                rows[name] += [f"{cost:,.2f}" for cost in (fresh, *aged)]
                if system == "kvstore":
                    rows[name] += [f"{max(aged) / fresh:.1f}", f"{stall:.0f}"]
    lines = [[name, *cells] + [""] * (len(head) - len(cells) - 1) for name, cells in rows.items()]
    print(f"{options.code or commit()} on {MACHINE}\n\n{markdown(head, lines)}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.aged", description=__doc__)
    parser.add_argument(
        "--keys", type=int, default=20_000, help="how many come and go under a prefix of the aged store"
    )
    parser.add_argument("--only", choices=["etcd", "kvstore"], help="measure this system only")
    parser.add_argument("--code", type=Path, help="measure the members of another checkout")
    kept.add_folder_option(parser)
    event_loop()(run(parser.parse_args()))


if __name__ == "__main__":
    main()
