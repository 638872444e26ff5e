"""Clients submit tasks, which are run by kvstore.tasks workers that repeatedly stop or vanish.

Each task writes its own key when it completes, so the key's version counts how often its writes committed. Some tasks
are dead-lettered instead, and their failure handler writes that key.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from typing import Any

from kvstore.client import Client as OurClient
from kvstore.client.errors import ClientError
from kvstore.tasks import App, NonRetryable, Worker, current
from tests.jepsen.checkers.tasks import HANDLED, is_doomed
from tests.jepsen.record import Writer
from tests.jepsen.workloads.base import Client, Workload
from tests.support.consistency.history import CALL_SECONDS, Endpoint

PREFIX = "~task/"  # outside the key range that check_revisions compares with the calls
WORKERS = 3
TTL_SECONDS = 2
LIFE_SECONDS = (2.0, 8.0)
LOOK_SECONDS = 0.5
PAGE = 1000
# The most tasks that may be waiting. Without a limit, faults would leave too large a backlog to finish at the end.
AHEAD_MAX = 200

begun: set[int] = set()  # the tasks that a worker has started; all workers run in this process


class Tasks(Workload):
    def __init__(self) -> None:
        super().__init__()
        self._is_over = False
        self._submitted = 0

    async def one(self, client: Client, rng: random.Random) -> None:
        if self._submitted - len(begun) < AHEAD_MAX:
            number = next(self.values)
            done = await client.record("submit", str(number), None, self._submit(client, number, rng))
            self._submitted += done is not None
        else:
            await client.fill()

    async def _submit(self, client: Client, number: int, rng: random.Random) -> tuple[Any, int, dict[str, Any]]:
        function = do.using(on_failure=handle_failure) if number % 5 == 0 else do
        task = function.using(queue=rng.choice("ab"), priority=rng.randrange(3), delay=rng.choice([0, 0, 1])).task(
            number
        )
        task.id = str(number)
        await client.ours.tasks.submit([task])
        return number, 0, {}

    # Workers

    def others(self, endpoints: Sequence[Endpoint], writer: Writer, seed: int) -> list[Coroutine[Any, Any, None]]:
        targets = [one.target for one in endpoints]
        return [self._employ(targets, random.Random(f"{seed}/tasks/{number}")) for number in range(WORKERS)]

    async def _employ(self, targets: list[str], rng: random.Random) -> None:
        """Run one worker after another. Some stop gracefully, and the others are cancelled abruptly."""
        while not self._is_over:
            async with App(targets, timeout=CALL_SECONDS) as app:
                app.functions |= {one.name: one for one in (do, handle_failure)}
                worker = Worker(app, ["a", "b"], concurrency=4, ttl=TTL_SECONDS, grace=1.0)
                working = asyncio.create_task(worker.run())
                await asyncio.wait([working], timeout=rng.uniform(*LIFE_SECONDS))
                if rng.random() < 0.5:
                    worker.stop()
                else:
                    working.cancel()
                await asyncio.wait([working])
                if not working.cancelled() and isinstance(working.exception(), ClientError):
                    await asyncio.sleep(LOOK_SECONDS)

    async def final(self, client: Client) -> bool:
        """Wait until all tasks have finished, then record their final states."""
        while await _left(client.ours):
            await asyncio.sleep(LOOK_SECONDS)
        self._is_over = True
        found = await client.record("ends", "", None, self._ends(client.ours))
        return found is not None

    async def _ends(self, client: OurClient) -> tuple[Any, int, dict[str, Any]]:
        """Read each task's state, its result, and the key that it wrote as [value, version]."""
        answer = await client.get(PREFIX, prefix=True)
        keys = {kv.key.decode().removeprefix(PREFIX): [kv.value.decode(), kv.version] for kv in answer.kvs}
        found: dict[str, Any] = {}
        after = ""
        more = True
        while more:
            page, after = await client.tasks.find(after=after, limit=PAGE)
            found |= {one.id: [one.state, one.result.decode(), keys.pop(one.id, None)] for one in page}
            more = bool(after)
        return found | {f"key {name}": ["", "", key] for name, key in keys.items()}, answer.header.revision, {}


async def _left(client: OurClient) -> int:
    return sum(queue.waiting + queue.delayed + queue.running for queue in await client.tasks.queues())


@App().task(queue="b", retries=100_000, backoff=0.1)
async def handle_failure() -> int:
    failure = current().failure
    assert failure is not None
    current().put(f"{PREFIX}{failure.id}", HANDLED)
    return int(failure.id)


@App().task(retries=100_000, backoff=0.1)
async def do(number: int) -> int:
    """Write the attempt's number to the task's key, and return that number."""
    begun.add(number)
    if number % 20 == 0:
        await asyncio.sleep(1.0)
    if is_doomed(str(number)):
        raise NonRetryable("doomed")
    if number % 2:
        current().increment(f"{PREFIX}{number}", current().number, ttl=10**6)
    else:
        current().put(f"{PREFIX}{number}", str(current().number))
    return current().number
