"""A client and a worker that must not notice what a test does to the members. They also run in the simulator."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from kvstore.client import Client
from kvstore.tasks import App, current
from tests.kvstore.tasks.workers import working

LOGIN = {"user": "ann", "password": "ann"}


async def add_users(client: Client) -> None:
    """Enable authentication, with root and a user who has only the permissions that the load needs."""
    for name in ("root", "ann"):
        await client.auth.user_add(name, name)
        await client.auth.role_add(name)
        await client.auth.user_grant_role(name, name)
    for prefix in ("load/", "kvstore/tasks/load"):
        await client.auth.role_grant_permission("ann", "readwrite", prefix, prefix=True)
    await client.auth.enable()


@asynccontextmanager
async def steady_load(endpoints: list[str], *, ttl: int, pause: float, **options: Any) -> AsyncIterator[None]:
    """Hold two locks, and put keys and run tasks during the block. No call may fail, and nothing may be lost."""
    is_over = asyncio.Event()
    is_holding = asyncio.Event()
    written: list[bytes] = []
    client = Client(endpoints, **LOGIN, **options)
    app = App(endpoints, task_defaults={"queue": "load", "keep": 3600}, **LOGIN, **options)

    @app.task(name="count")
    async def count() -> None:
        current().increment("load/count")

    @app.task(name="hold")
    async def hold() -> bool:
        async with app.client.lock("load/worker", ttl) as lock:
            is_holding.set()
            await is_over.wait()
            return current().number == 1 and not lock.is_lost

    async def write() -> None:
        while not is_over.is_set():
            key = b"load/keys/%06d" % len(written)
            await client.put(key)
            written.append(key)
            await (await app.submit(count)).result()
            await asyncio.sleep(pause)

    async with (
        client,
        app,
        working(app, ttl=ttl),
        client.lock("load/client", ttl) as lock,
        client.watch("load/keys/", prefix=True) as watch,
    ):
        holding = await app.submit(hold)
        await is_holding.wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(write())
            yield
            is_over.set()

        assert await holding.result(), "the worker has lost its task or its lock"
        assert not lock.is_lost
        assert (await client.get(lock.key)).kvs
        assert [kv.key for kv in (await client.get("load/keys/", prefix=True)).kvs] == written
        assert int((await client.get("load/count")).value) == len(written)
        watched: list[bytes] = []
        while len(watched) < len(written):
            watched += [event.kv.key for event in (await anext(watch)).events]
        assert watched == written
