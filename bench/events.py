"""`make bench WHAT=events`: whether event streams get dearer as a kept prefix grows tenfold.

Each store has streams of 100 events under a kept prefix, written among changes of other keys that are then pruned.
The two stores take turns, and the costs are their members' CPU time.

One member has a million kept events, and the other 100,000. The run compares an append, the loading of a stream and a
replay, and also memory and a restart.
"""

import argparse
import asyncio
import itertools
import random
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing, contextmanager
from typing import Final

from bench.__main__ import event_loop
from bench.clusters import cluster, cpu_seconds
from bench.measure import MIB, Effort, RefusedError, Scene, restart, seed
from bench.turns import Numbers, compare
from kvstore.client import CaughtUp, Client, txn

PREFIX: Final = "accounts/"
STREAM_EVENTS: Final = 100
APPEND_EVENTS: Final = 25  # of one append during the fill, so a stream's events are spread over the history
FOREIGN_PUTS: Final = 5  # in a transaction after each such append
FOREIGN_KEYS: Final = 1000
EVENT_BYTES: Final = 100
WRITERS: Final = 40
TURN_CALLS: Final = 50  # of each kind


class Store:
    def __init__(self, scene: Scene, client: Client, events: int) -> None:
        self._scene = scene
        self._client = client
        self._rng = random.Random(1)
        self._versions = {f"{PREFIX}{number}": 0 for number in range(events // STREAM_EVENTS)}
        self._foreign_keys = itertools.cycle(f"sessions/{number}" for number in range(FOREIGN_KEYS))

    async def fill(self) -> None:
        client = self._client
        await seed(self._scene, 1)  # the key that a restart reads
        await client.keep_history(PREFIX)
        await client.set_history_retention(0)
        for _ in range(STREAM_EVENTS // APPEND_EVENTS):
            streams = iter(self._versions)
            await asyncio.gather(*[self._write(streams) for _ in range(WRITERS)])

        for _ in range(2):  # the second compaction waits until the rows that the first has hidden are removed
            revision = (await client.put("compacted")).header.revision
            await client.compact(revision, physical=True)
            while (await client.history_retention()).whole_revision < revision:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def _write(self, streams: Iterator[str]) -> None:
        for stream in streams:
            await self._append(stream, APPEND_EVENTS)
            keys = itertools.islice(self._foreign_keys, FOREIGN_PUTS)
            await self._client.txn(then=[txn.put(key, self._rng.randbytes(EVENT_BYTES)) for key in keys])

    async def _append(self, stream: str, count: int) -> None:
        events = [self._rng.randbytes(EVENT_BYTES) for _ in range(count)]
        self._versions[stream] = await self._client.append(stream, *events, expected=self._versions[stream])

    @contextmanager
    def _cpu_time(self, numbers: Numbers, name: str, count: int) -> Iterator[None]:
        pids = self._scene.members.pids
        before = cpu_seconds(pids)
        yield
        numbers[f"CPU us for {name}"] = 1e6 * (cpu_seconds(pids) - before) / count

    async def calls(self) -> Numbers:
        """Append to some streams, and load others, whose length therefore stays the same in both stores."""
        numbers: Numbers = {}
        streams = list(self._versions)
        with self._cpu_time(numbers, "an append", TURN_CALLS):
            for stream in self._rng.choices(streams[::2], k=TURN_CALLS):
                await self._append(stream, 1)
        with self._cpu_time(numbers, f"loading {STREAM_EVENTS} events", TURN_CALLS):
            for stream in self._rng.choices(streams[1::2], k=TURN_CALLS):
                _check_count(len([event async for event in self._client.read_stream(stream)]), STREAM_EVENTS)
        return numbers

    async def replay_and_restart(self) -> Numbers:
        numbers: Numbers = {}
        stored = sum(self._versions.values())
        replayed = 0
        began = time.perf_counter()
        with self._cpu_time(numbers, "a replayed event", stored):
            async with aclosing(self._client.follow(PREFIX, prefix=True)) as changes:
                async for change in changes:
                    if isinstance(change, CaughtUp):
                        break
                    replayed += 1
        _check_count(replayed, stored)
        numbers["events replayed per second"] = stored / (time.perf_counter() - began)
        numbers["memory, MiB"] = self._scene.members.rss_bytes() / MIB
        numbers["disk, MiB"] = self._scene.members.disk_bytes() / MIB
        restarted = await restart(self._scene)
        return numbers | {"restart, s": restarted["restart_s"], "memory after it, MiB": restarted["rss_mb"]}


def _check_count(read: int, stored: int) -> None:
    if read != stored:
        raise RefusedError(f"a reader got {read} of {stored} events")


async def measure(events: int, turns: int, size: int) -> None:
    stores: dict[str, Store] = {}
    async with AsyncExitStack() as stack:
        for count in (events, events // 10):  # the larger store settles while the smaller one is filled
            members, leader = await stack.enter_async_context(cluster("kvstore", size=size))
            scene = Scene(members, leader, Effort())
            client = await stack.enter_async_context(Client(scene.leader_url, timeout=600))
            store = Store(scene, client, count)
            began = time.perf_counter()
            await store.fill()
            seconds = time.perf_counter() - began
            print(f"{count:,} events took {seconds:.0f} s, and {cpu_seconds(members.pids):.1f} CPU s", flush=True)
            stores = {f"{count:,} events": store, **stores}
        await compare({name: store.calls for name, store in stores.items()}, turns)
        await compare({name: store.replay_and_restart for name, store in stores.items()}, turns=1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.events", description="Measure event streams under a kept prefix.")
    parser.add_argument("--events", type=int, default=1_000_000, help="in the larger store; at least 2,000")
    parser.add_argument("--turns", type=int, default=24)
    parser.add_argument("--members", type=int, default=1)
    options = parser.parse_args()
    event_loop()(measure(options.events, options.turns, options.members))
