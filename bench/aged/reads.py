"""Each kind of read, for a store that ageing.py has filled. A read fails if its result has the wrong size."""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable
from functools import partial
from typing import Any
from urllib.request import ProxyHandler, build_opener

from bench.aged.ageing import HOT_KEYS, NEWEST, PODS, WATCHES, repeat
from bench.clusters import Members
from bench.measure import RefusedError
from bench.messages import field, fields
from kvstore.client import Client
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.pb import tasks_pb2
from raft.varint import varint

Read = Callable[[], Awaitable[object]]


def check_size(size: int, expected: int) -> None:
    if size != expected:
        raise RefusedError(f"a read returned {size} items instead of {expected}")


async def drain(items: AsyncIterable[object], expected: int) -> None:
    check_size(len([item async for item in items]), expected)


async def drain_once_open(opening: Awaitable[AsyncIterable[object]], expected: int) -> None:
    await drain(await opening, expected)


class Reads:
    def __init__(self, members: Members, client: Client, old: int, recent: int, lease: int) -> None:
        """The heartbeats have changed since the revision `old`, and only a few keys since `recent`."""
        self._members = members
        self._client = client
        self._old = old
        self._recent = recent
        self._lease = lease

    def of_etcd(self) -> dict[str, Read]:
        pods = partial(self._get, "pods/", prefix=True)
        return {
            "list 1,000 pods in pages, at a recent revision": partial(self._pages, self._recent),
            "50 watches of quiet keys resume": lambda: repeat(WATCHES, lambda at: self._watch(f"config/{at}")),
            "get a key": partial(self._get, "hot/1", 1),
            "get a hot key at an old revision": partial(self._get, "hot/1", 1, revision=self._old),
            "list 10 hot keys at an old revision": partial(
                self._get, "hot/", HOT_KEYS, prefix=True, revision=self._old
            ),
            "list 1,000 pods": partial(pods, PODS),
            "count the pods": partial(pods, 0, count_only=True),
            "first pod": partial(pods, 1, limit=1),
            "last pod": partial(pods, 1, limit=1, order="descend"),
            "pruned prefix at a recent revision": partial(self._get, "jobs/", 1, prefix=True, revision=self._recent),
            "list the pods in pages, at an old revision": partial(self._pages, self._old),
            "a watch of the pods resumes from an old revision": partial(self._watch, "pods/", prefix=True),
            "keys of a lease": partial(self._client.lease_time_to_live, self._lease, keys=True),
            "scrape `/metrics`": partial(asyncio.to_thread, self._scrape),
            "lock and unlock": self._lock,
        }

    def of_kvstore(self) -> dict[str, Read]:
        client = self._client
        history = partial(client.history, prefix=True, limit=NEWEST)
        state = partial(client.state_at, "pods/", prefix=True, revision=self._recent)
        diff = partial(client.diff, "config/", prefix=True, from_revision=self._old)
        return {
            "stream the pods": lambda: drain(client.get_stream("pods/", prefix=True, revision=self._recent), PODS),
            "past state of the pods": lambda: drain_once_open(state(), PODS),
            "diff of 50 keys": lambda: drain_once_open(diff(), WATCHES),
            "history of a quiet key": lambda: drain(client.history("config/1"), 1),
            "newest 20 changes of hot keys": lambda: drain(history("hot/", backwards=True), NEWEST),
            "oldest 20 messages of a topic": lambda: drain(history(TOPIC_KEYS + b"orders/"), NEWEST),
            "list the topics": client.topics,
            "prefix whose other keys have expired": partial(self._get, "sessions/", 1, prefix=True),
            "TTL of a key": partial(client.ttl, "sessions/live"),
            "newest 20 tasks": partial(self._tasks, newest_first=True),
            "20 waiting tasks": partial(self._tasks, state=tasks_pb2.WAITING),
        }

    async def _get(self, key: str, expected: int, **options: Any) -> None:
        check_size(len((await self._client.get(key, **options)).kvs), expected)

    async def _pages(self, revision: int) -> None:
        key = b"pods/"
        for left in range(PODS, 0, -500):
            page = await self._client.get(key, "pods0", limit=500, revision=revision)
            check_size(page.count, left)
            key = page.kvs[-1].key + b"\0"

    async def _watch(self, key: str, *, prefix: bool = False) -> None:
        async with self._client.watch(key, prefix=prefix, start_revision=self._old + 1) as watch:
            await anext(watch.events())

    async def _lock(self) -> None:
        locked = await self._members.ask(0, "/v3lockpb.Lock/Lock", field(1, b"lock") + b"\x10" + varint(self._lease))
        await self._members.ask(0, "/v3lockpb.Lock/Unlock", field(1, dict(fields(locked))[2]))

    async def _tasks(self, **options: Any) -> None:
        request = tasks_pb2.TaskListRequest(limit=NEWEST, **options)
        response = await self._members.ask(0, "/kvstore.v1.Tasks/List", request.SerializeToString())
        check_size(len(tasks_pb2.TaskListResponse.FromString(response).tasks), NEWEST)

    def _scrape(self) -> None:
        with build_opener(ProxyHandler({})).open(f"{self._members.urls[0]}/metrics", timeout=60) as response:
            response.read()
