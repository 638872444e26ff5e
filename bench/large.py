"""`make bench WHAT=large`: one member with a large store and 2 GiB of memory, beside one with a tenth of the data.

A third of the keys have values of 16 KiB, and the others of 256 bytes. No value can be compressed. The limit applies to
the member's own memory, not to the page cache, from which the store's files are dropped before the member starts.
"""

import argparse
import asyncio
import contextlib
import os
import random
import time
from functools import partial
from pathlib import Path
from typing import Final

from bench import catching_up, kept
from bench.__main__ import MACHINE, event_loop
from bench.catching_up import RATE, Clients, Growing
from bench.clusters import resident_bytes
from bench.load import Operation, connect, disconnect
from bench.measure import MIB, Effort, RefusedError, Scene, closed, restart
from bench.messages import POOL, PUT, RANGE, VALUE_BYTES, Keys, field
from bench.report import commit, markdown
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb import rpc_pb2 as pb
from kvstore.server.data.folders import StateFolders
from kvstore.state.origins import encode_author, encode_plain_origin, encode_record

MEMORY_BYTES: Final = 2 << 30
QUOTA_BYTES: Final = 64 << 30
LARGE_BYTES: Final = 16 << 10
SMALL_PER_LARGE: Final = 2
ENTRY_OBJECTS: Final = 64  # large values in each entry of the fill
LOGGED_BYTES: Final = 160 << 20  # more than a member keeps of its log
PAGE_KEYS: Final = 500
SMALL: Final = Keys(b"small/")
LARGE: Final = Keys(b"large/")

Figures = dict[str, float]


class Limited(Growing):
    """One member with limited memory, which a second one can join."""

    def __init__(self, folder: Path, *flags: str) -> None:
        super().__init__(folder, 1, 2)
        self.flags = [f"--quota-backend-bytes={QUOTA_BYTES}", *flags]

    def command(self, number: int) -> list[str]:
        return ["prlimit", f"--data={MEMORY_BYTES}", *super().command(number)]


def random_value(size: int) -> bytes:
    start = random.randrange(len(POOL) - size)
    return POOL[start : start + size]


async def fill(objects: int, folder: Path) -> None:
    """Write the keys into the store of a stopped member, which is several times faster than through the network."""
    members = Limited(folder)
    try:
        await members.start()
    finally:
        await members.close()
    with contextlib.closing(MvccStore.open(StateFolders(members.data_dir(0)).open_current())) as store:
        for first in range(0, objects, ENTRY_OBJECTS):
            end = min(first + ENTRY_OBJECTS, objects)
            sizes = {LARGE.key(number): LARGE_BYTES for number in range(first, end)}
            for number in range(SMALL_PER_LARGE * first, SMALL_PER_LARGE * end):
                sizes[SMALL.key(number)] = VALUE_BYTES
            await put_directly(store, {key: random_value(size) for key, size in sizes.items()})
        await store.flush()
        while store.engine.merges_left:
            await store.budget().stall()


async def put_directly(store: MvccStore, values: dict[bytes, bytes]) -> None:
    """Write what an entry of plain puts would write."""
    group = WriteGroup(store, emit_events=False)
    group.read_ahead(list(values))
    author = encode_author(1, "")
    origins = []
    for at, (key, value) in enumerate(values.items()):
        group.put_plain(key, value)
        origins.append(encode_plain_origin(group.revision_varint, at, author))
    group.put_record(encode_record(store.applied_index, store.applied_term, group.entry_time, origins))
    await group.settle()
    group.commit(store.applied_index, store.applied_term)


def drop_from_page_cache(folder: Path) -> None:
    for path in [*folder.rglob("*.sst"), *folder.rglob("*.blob")]:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def workloads(keys: Keys, count: int, size: int) -> list[tuple[str, Operation, int]]:
    """Return the title, the operation and the number of clients of each workload. All choose their keys at random."""

    def get() -> bytes:
        return field(1, keys.key(random.randrange(count)))

    def put() -> bytes:
        return get() + field(2, random_value(size))

    def page() -> bytes:
        first = random.randrange(count - PAGE_KEYS)
        return field(1, keys.key(first)) + field(2, keys.key(first + PAGE_KEYS))

    return [
        ("gets", Operation(RANGE, get, right=lambda response: len(response) > size), 50),
        (f"lists of {PAGE_KEYS}", Operation(RANGE, page, right=lambda response: len(response) > PAGE_KEYS * size), 4),
        ("puts", Operation(PUT, put, writes=1), 50),
    ]


async def rates(scene: Scene, title: str, operation: Operation, clients: int) -> Figures:
    numbers = await closed(scene, lambda _: lambda: operation, connections=clients, large=True)
    return {
        f"{title}: per second": numbers["rate"],
        f"{title}: p99, ms": numbers["p99_ms"],
        f"{title}: CPU time, us": numbers["cpu_us"],
    }


def received_bytes(members: Limited) -> int:
    """Return the size of the new member's incomplete snapshot."""
    size = 0
    with contextlib.suppress(FileNotFoundError):  # the member renames what is complete
        for path in members.data_dir(1).glob("state-*.part/*"):
            size += path.stat().st_size
    return size


async def follow_copy(members: Limited, figures: Figures) -> None:
    """Keep the figures of the copy up to date, so that an interrupted run shows them too."""
    began = time.perf_counter()
    while not received_bytes(members):
        figures["until the copy begins, s"] = time.perf_counter() - began
        await asyncio.sleep(0.1)
    began = time.perf_counter()
    while True:
        await asyncio.sleep(1)
        megabytes = received_bytes(members) / 1e6
        if megabytes > figures.get("copied, MB", 0):
            figures["copied, MB"] = megabytes
            figures["copied, MB/s"] = megabytes / (time.perf_counter() - began)


async def catch_up(members: Limited, scene: Scene, figures: Figures) -> None:
    """Start a second member while clients put, and wait until it has applied nearly everything."""
    # The log lacks the keys of `fill`. Push its first entries out, or the new member would replay it instead.
    await catching_up.fill(members, 0, LOGGED_BYTES)
    moved = pb.MemberUpdateRequest(ID=(await scene.state()).member_id, peerURLs=members.peer_urls[:1])
    await members.ask(0, "/etcdserverpb.Cluster/MemberUpdate", moved.SerializeToString())  # each run has new ports

    async def has_caught_up() -> bool:
        leader = await members.state(0)
        new = await members.state(1)
        if leader is None or new is None:
            return False
        if new.applied >= leader.applied and new.revision < leader.revision:
            raise RefusedError("the new member has not copied the store")
        return new.revision >= leader.revision - RATE

    connections = await connect(members.urls[:1], 8)
    clients = Clients(connections, members.pids)
    began = time.perf_counter()
    members.start_member(1)
    following = asyncio.ensure_future(follow_copy(members, figures))
    waiting = asyncio.ensure_future(members.until(has_caught_up))
    try:
        figures["p99 of puts during the catch-up, ms"] = await clients.during(waiting)
    finally:
        following.cancel()
        waiting.cancel()
    figures["a new member catches up, s"] = time.perf_counter() - began
    await disconnect(connections)


def peak_memory(members: Limited) -> float:
    return max(resident_bytes(pid, "VmHWM") for pid in members.pids) / MIB


async def measure(members: Limited, objects: int, options: argparse.Namespace, figures: Figures) -> None:
    scene = Scene(members, await members.start(), Effort(seconds=options.seconds), keys=SMALL)
    figures |= {"keys": objects * (1 + SMALL_PER_LARGE), "data directory, GB": members.disk_bytes() / 1e9}
    for keys, count, size in (SMALL, SMALL_PER_LARGE * objects, VALUE_BYTES), (LARGE, objects, LARGE_BYTES):
        for title, operation, clients in workloads(keys, count, size):
            figures |= await rates(scene, f"{size:,} B, {title}", operation, clients)
    figures["peak memory, MiB"] = peak_memory(members)
    figures["restart after `kill -9`, s"] = (await restart(scene))["restart_s"]
    if not options.no_catch_up:
        await catch_up(members, scene, figures)
        figures["peak memory of either member meanwhile, MiB"] = peak_memory(members)


async def run(options: argparse.Namespace, columns: dict[str, Figures]) -> None:
    sizes = [options.gigabytes] if options.no_tenth else [options.gigabytes / 10, options.gigabytes]
    for gigabytes in sizes:
        objects = int(gigabytes * 1e9 / (LARGE_BYTES + SMALL_PER_LARGE * VALUE_BYTES))
        folder = options.folder / f"large-{gigabytes:g}"
        await kept.keep(folder, partial(fill, objects))
        if options.only_fill:
            continue
        with kept.working_copy(folder) as copy:
            drop_from_page_cache(copy)
            members = Limited(copy, f"--snapshot-bytes-per-second={options.copy_rate * MIB}")
            try:
                await measure(members, objects, options, columns.setdefault(f"{gigabytes:g} GB", {}))
            finally:
                await members.close()


def show(columns: dict[str, Figures]) -> None:
    names = next(iter(columns.values()), {})
    rows = [
        [name, *[f"{column[name]:,.1f}" if name in column else "" for column in columns.values()]] for name in names
    ]
    print(f"{commit()} on {MACHINE}\n\n{markdown(['', *columns], rows)}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.large", description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=30, help="of values; the disk needs 2.5 times as much")
    kept.add_folder_option(parser)
    parser.add_argument("--seconds", type=float, default=3, help="the length of each window")
    parser.add_argument("--copy-rate", type=int, default=1024, help="the limit for copying to the new member, in MiB/s")
    parser.add_argument("--no-catch-up", action="store_true", help="add no member")
    parser.add_argument("--no-tenth", action="store_true", help="leave out the smaller store")
    parser.add_argument("--only-fill", action="store_true", help="prepare the stores for a later run")
    options = parser.parse_args()
    columns: dict[str, Figures] = {}
    try:
        event_loop()(run(options, columns))
    finally:
        show(columns)  # also after Ctrl-C


if __name__ == "__main__":
    main()
