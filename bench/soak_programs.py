"""The soak test's programs on the Python client: documents, TTLs, tasks, a topic, workflows, locks and the history.

They leave what is stored to the defaults, so their writes have idempotency keys and finished tasks are kept for a day.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.clusters import PASSWORD, USER, Members
from bench.measure import RefusedError
from bench.soak_key import url_of
from kvstore.client import Client
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.rpc import ChannelTls
from kvstore.tasks import App, Worker, current
from kvstore.tasks.function import TaskOptions, make_task
from kvstore.tasks.workflows import child, sleep, step, wait_for

DOCUMENTS: Final = 250
DOCUMENT_BYTES: Final = 128 << 10
RATE: Final = 12.5  # keys with a TTL, tasks and messages per second, each
LOW_RATE: Final = 1.0  # workflow runs, locks and history queries per second, each
WRITERS: Final = 20  # for each kind of program; enough that slow responses do not lower the rate
TTL_SECONDS: Final = 10.0
SESSIONS: Final = "sessions/"
TOPIC: Final = "orders"
SHIPPED: Final = "shipped"
TOPIC_KEYS: Final = 1000
BACKLOG_MAX: Final = int(60 * RATE)
DRAIN_SECONDS: Final = 60.0


@App().task()
async def invoice(number: int) -> int:
    current().put(f"invoices/{number % TOPIC_KEYS}", str(number))
    return number


async def ship() -> None:
    current().increment(SHIPPED)


@App().workflow
async def order(number: int) -> None:
    await sleep(1)
    await wait_for("paid")
    await (await child(invoice, number)).result()
    await step(ship)


async def administer(members: Members, backup_seconds: float) -> None:
    """Schedule backups, and set quotas that the programs exceed only if the members' accounting drifts."""
    async with Client(url_of(members, members.certificates.root)) as root:
        await root.set_prefix_quota("documents/", max_keys=DOCUMENTS, max_bytes=(DOCUMENTS + 1) * DOCUMENT_BYTES)
        await root.set_user_quota(USER, max_requests_per_second=10_000, max_watches=200)
        await root.set_topic_limits(TOPIC, max_age=300)
        job = make_task("backup", [], {"keep": 1}, TaskOptions(queue=BACKUP_QUEUE, retries=0))
        await root.tasks.set_schedule("backups", job, every=backup_seconds)


async def count_backups(members: Members) -> int:
    async with Client(url_of(members, members.certificates.root)) as root:
        done, _ = await root.tasks.find(BACKUP_QUEUE, "done")
    return len(done)


class Programs:
    def __init__(self, members: Members, credentials: Path, bytes_per_second: float) -> None:
        # The app logs in with a password, so that the soak has tokens as well as certificates.
        self._app = App(members.urls, user=USER, password=PASSWORD, tls=ChannelTls(ca_file=members.certificates.ca))
        self._client = Client(url_of(members, credentials))
        self._open = AsyncExitStack()
        self._app.functions.update({invoice.name: invoice, order.name: order})
        self._worker = Worker(self._app, concurrency=WRITERS)
        self._document_rate = bytes_per_second / DOCUMENT_BYTES
        self._numbers = itertools.count()
        self._is_over = False
        self._writers: list[asyncio.Task[None]] = []
        self._readers: list[asyncio.Task[None]] = []
        self.done: Counter[str] = Counter()

    async def start(self) -> None:
        await self._open.enter_async_context(self._app)
        await self._open.enter_async_context(self._client)
        kinds = {
            "documents": (self._document, self._document_rate),
            "TTLs": (self._session, RATE),
            "tasks": (self._submit, RATE),
            "messages": (self._publish, RATE),
            "runs": (self._order, LOW_RATE),
            "locks": (self._lock, LOW_RATE),
            "history queries": (self._history, LOW_RATE),
        }
        for name, (write, rate) in kinds.items():
            for _ in range(WRITERS):
                self._writers.append(asyncio.create_task(self._repeat(name, write, rate / WRITERS), name=name))
        readers = {"worker": self._worker.run(), "group": self._consume(), "ordered": self._subscribe()}
        self._readers = [asyncio.create_task(reader, name=name) for name, reader in readers.items()]

    async def _repeat(self, name: str, write: Callable[[int], Awaitable[None]], rate: float) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time() + random.random() / rate
        while not self._is_over:
            await asyncio.sleep(max(0.0, due - loop.time()))
            due += 1 / rate
            await write(next(self._numbers))
            self.done[name] += 1

    async def _document(self, number: int) -> None:
        """Put a value that compresses to about a quarter, as JSON does."""
        await self._client.put(f"documents/{number % DOCUMENTS}", random.randbytes(DOCUMENT_BYTES // 4) * 4)

    async def _session(self, number: int) -> None:
        await self._client.put(f"{SESSIONS}{number}", "user", ttl=TTL_SECONDS)

    async def _submit(self, number: int) -> None:
        await self._app.submit(invoice, number)

    async def _publish(self, number: int) -> None:
        await self._client.publish(TOPIC, str(number), key=str(number % TOPIC_KEYS), id=str(number))

    async def _order(self, number: int) -> None:
        run = await self._app.submit(order, number)
        await run.signal("paid")
        await run.result()

    async def _lock(self, number: int) -> None:
        async with self._client.lock("locks/report"):
            await self._client.put("report", str(number))

    async def _history(self, number: int) -> None:
        async for _ in self._client.history(f"invoices/{number % TOPIC_KEYS}"):
            self.done["changes read"] += 1

    async def _consume(self) -> None:
        async with self._client.consume("group", topic=TOPIC, prefetch=100) as messages:
            async for message in messages:
                await messages.ack(message)
                self.done["group"] += 1

    async def _subscribe(self) -> None:
        async with self._client.subscribe("ordered", topic=TOPIC) as changes:
            async for change in changes:
                await changes.ack(change)
                self.done["ordered"] += 1

    async def _backlogs(self) -> dict[str, int]:
        queues = [one for one in await self._client.tasks.queues() if not one.name.startswith("kvstore/")]
        return {
            "tasks": sum(one.waiting + one.delayed + one.running for one in queues),
            "messages of the group": max(self.done["messages"] - self.done["group"], 0),
            "messages of the ordered subscription": max(self.done["messages"] - self.done["ordered"], 0),
            "keys with a TTL": (await self._client.get(SESSIONS, prefix=True, count_only=True)).count,
        }

    async def check(self) -> None:
        """Raise RefusedError if a program has failed or has fallen behind."""
        for task in (*self._writers, *self._readers):
            if task.done():
                raise RefusedError(f"the program {task.get_name()!r} has stopped: {task.exception()!r}")
        for name, count in (await self._backlogs()).items():
            if count > BACKLOG_MAX:
                raise RefusedError(f"{count} {name} are left")

    async def finish(self) -> None:
        """Stop writing, and wait until all tasks are done, all messages read, and all keys with a TTL gone."""
        self._is_over = True
        await asyncio.gather(*self._writers)
        end = asyncio.get_running_loop().time() + DRAIN_SECONDS
        while any((left := await self._backlogs()).values()):
            if asyncio.get_running_loop().time() > end:
                raise RefusedError(f"left at the end: {left}")
            await asyncio.sleep(1)
        if (shipped := int((await self._client.get(SHIPPED)).value or 0)) != self.done["runs"]:
            raise RefusedError(f"{self.done['runs']} runs have shipped {shipped} times")

    async def close(self) -> None:
        for task in (*self._writers, *self._readers):
            task.cancel()
        await asyncio.gather(*self._writers, *self._readers, return_exceptions=True)
        await self._open.aclose()
