"""`python -m bench.large`: one member with a large store and 2 GiB of memory, beside one with a tenth of the data.

A third of the keys have values of 16 KiB, and the others of 256 bytes. No value can be compressed. The limit applies to
the member's own memory, not to the page cache, from which the store's files are dropped before the member starts.

The keys are written in key order, and 50 clients get or overwrite random keys. The disk needs 1.5 times the size of
the store.
"""

import argparse
import contextlib
import os
import random
from functools import partial
from pathlib import Path
from typing import Final

from bench import kept
from bench.__main__ import MACHINE, event_loop
from bench.clusters import Members, resident_bytes
from bench.load import Operation
from bench.measure import MIB, Effort, Scene, closed, restart
from bench.messages import POOL, PUT, RANGE, VALUE_BYTES, Keys, field
from bench.report import commit, markdown
from kvstore.store.data.folders import StateFolders
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.origins import encode_origin, encode_record
from tests.support.figures import note_row

MEMORY_BYTES: Final = 2 << 30
QUOTA_BYTES: Final = 64 << 30
LARGE_BYTES: Final = 16 << 10
SMALL_PER_LARGE: Final = 2
ENTRY_OBJECTS: Final = 64  # large values in each entry of the fill
PAGE_KEYS: Final = 500
SMALL: Final = Keys(b"small/")
LARGE: Final = Keys(b"large/")

Figures = dict[str, float]


class Limited(Members):
    """One member with limited memory."""

    def __init__(self, folder: Path) -> None:
        super().__init__("kvstore", folder, size=1, flags=[f"--quota-backend-bytes={QUOTA_BYTES}"])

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
    origins = []
    for at, (key, value) in enumerate(values.items()):
        group.put_plain(key, value)
        origins.append(encode_origin(group.revision_varint, at, member=1, user="", request_id=""))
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
    numbers = await closed(scene, operation, connections=clients)
    return {
        f"{title}: per second": numbers["rate"],
        f"{title}: p99, ms": numbers["p99_ms"],
        f"{title}: CPU time, us": numbers["cpu_us"],
    }


def peak_memory(members: Members) -> float:
    return max(resident_bytes(pid, "VmHWM") for pid in members.pids) / MIB


async def measure(members: Limited, objects: int, options: argparse.Namespace, figures: Figures) -> None:
    scene = Scene(members, await members.start(), Effort(seconds=options.seconds), keys=SMALL)
    figures |= {"keys": objects * (1 + SMALL_PER_LARGE), "data directory, GB": members.disk_bytes() / 1e9}
    for keys, count, size in (SMALL, SMALL_PER_LARGE * objects, VALUE_BYTES), (LARGE, objects, LARGE_BYTES):
        for title, operation, clients in workloads(keys, count, size):
            figures |= await rates(scene, f"{size:,} B, {title}", operation, clients)
    figures["peak memory, MiB"] = peak_memory(members)
    figures["restart after `kill -9`, s"] = (await restart(scene))["restart_s"]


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
            members = Limited(copy)
            try:
                await measure(members, objects, options, columns.setdefault(f"{gigabytes:g} GB", {}))
            finally:
                await members.close()


def show(columns: dict[str, Figures]) -> None:
    names = next(iter(columns.values()), {})
    rows = [
        [name, *[f"{column[name]:,.1f}" if name in column else "" for column in columns.values()]] for name in names
    ]
    for name, *cells in rows:
        note_row("large", [name], cells)
    print(f"{commit()} on {MACHINE}\n\n{markdown(['', *columns], rows)}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.large", description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=30, help="of values; the disk needs 1.5 times as much")
    kept.add_folder_option(parser)
    parser.add_argument("--seconds", type=float, default=3, help="the length of each window")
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
