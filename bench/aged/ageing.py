"""Ages a store through its API. Whatever the age, the reads of reads.py return the same amount of data."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.client import Client, txn
from kvstore.tasks import App, Worker

PODS: Final = 1000
WATCHES: Final = 50
NEWEST: Final = 20  # how many changes, messages or tasks a read asks for
HOT_KEYS: Final = 10
VALUE: Final = b"x" * 100
_TXN_KEYS: Final = 100


async def repeat(count: int, call: Callable[[int], Awaitable[object]], at_once: int = 50) -> None:
    for first in range(0, count, at_once):
        await asyncio.gather(*[call(number) for number in range(first, min(first + at_once, count))])


async def put_keys(client: Client, prefix: str, count: int, ttl: float | None = None) -> None:
    await client.txn(then=[txn.put(f"{prefix}{number}", VALUE, ttl=ttl) for number in range(count)])


async def come_and_go(client: Client, prefix: str, keys: int) -> None:
    async def group(number: int) -> None:
        common = f"{prefix}{number * 7 % PODS:04}/old-{number}-"
        await put_keys(client, common, _TXN_KEYS)
        await client.delete(common, prefix=True)

    await repeat(keys // _TXN_KEYS, group, 16)


async def compact(client: Client) -> None:
    await client.compact((await client.put("compacted", "")).header.revision, physical=True)


async def prune(client: Client) -> None:
    """Prune all history before the compact revision, and keep what comes later."""
    revision = (await client.get("compacted")).kvs[0].mod_revision
    await client.set_history_retention(0)
    while (await client.history_retention()).first_revision < revision:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    await client.set_history_retention(8 << 30)


async def run_tasks(url: str, count: int) -> None:
    app = App(url, timeout=120)

    @app.task(name="nothing")
    async def nothing() -> None: ...

    async with app:
        await repeat(count, lambda _: app.submit(nothing))
        await Worker(app, concurrency=50, until_empty=True).run()
        await repeat(NEWEST, lambda _: app.submit(nothing))


async def age(client: Client, url: str, keys: int, *, is_etcd: bool) -> None:
    """Let `keys` keys come and go under each of two prefixes, and use the other features in proportion."""
    await repeat(PODS, lambda number: client.put(f"pods/{number:04}/live", VALUE))
    await client.put("jobs/live", VALUE)
    await come_and_go(client, "jobs/", keys)
    await compact(client)
    if not is_etcd:
        await prune(client)
        await client.put("sessions/live", VALUE, ttl=365 * 86_400)
        await repeat(keys // 10 // _TXN_KEYS, lambda number: put_keys(client, f"sessions/{number}/", _TXN_KEYS, 1))
        await repeat(NEWEST + keys // 20, lambda _: client.publish("orders", VALUE))
        await run_tasks(url, NEWEST + keys // 50)
    await come_and_go(client, "pods/", keys)
    await repeat(NEWEST + keys // 4 // HOT_KEYS, lambda _: put_keys(client, "hot/", HOT_KEYS))
    await compact(client)
    await repeat(keys // 2 // HOT_KEYS, lambda _: put_keys(client, "heartbeats/", HOT_KEYS))
    await put_keys(client, "config/", WATCHES)
    await client.put("pods/0000/live", VALUE)


async def use_lock(client: Client, count: int) -> None:
    """Leave behind what this many holders of a lock do."""

    async def hold(_: int) -> None:
        key = f"lock/{random.getrandbits(63):x}"
        await client.put(key, "")
        await client.delete(key)

    await repeat(count, hold)
