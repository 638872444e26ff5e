"""The members' CPU time for a consumer group that commits a put for each message: one by one, and in batches.

Each way reads the same backlog with a new group, so dispatching counts, and publishing does not.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Final

from bench.cpu import cpu_seconds
from bench.measure import RefusedError, Scene
from bench.turns import Numbers
from kvstore.client import Client, Message, txn
from kvstore.client.consumer import Consumer
from kvstore.client.topics.options import PREFETCH

BATCH: Final = 100
BATCHES_PER_SECOND: Final = 10  # of a turn's length

Loop = Callable[[Consumer], AsyncIterator[int]]  # yields how many messages it has just committed


def _put(message: Message) -> txn.Operation:
    return txn.put(f"handled/{message.task}", message.value)


async def _one_by_one(messages: Consumer) -> AsyncIterator[int]:
    async for message in messages:
        if await messages.done(message, [_put(message)]):
            yield 1


async def _in_batches(messages: Consumer) -> AsyncIterator[int]:
    async for batch in messages.batches(BATCH):
        if await messages.done(batch, [_put(message) for message in batch]):
            yield len(batch)


async def compare(scene: Scene, consumers: int) -> Numbers:
    topic = f"backlog{(await scene.state()).revision}"
    count = BATCH * max(round(BATCHES_PER_SECOND * scene.effort.seconds), 1)
    async with Client(scene.leader_url, timeout=60) as client:
        for _ in range(count // BATCH):
            await asyncio.gather(*[client.publish(topic, bytes(100)) for _ in range(BATCH)])
    single_cpu, single_seconds = await _drain(scene, topic, count, [_one_by_one] * consumers, PREFETCH)
    batch_cpu, batch_seconds = await _drain(scene, topic, count, [_in_batches] * consumers, 2 * BATCH)
    return {
        "rate": count / batch_seconds,
        "single_rate": count / single_seconds,
        "batch_cpu_us": 1e6 * batch_cpu / count,
        "single_cpu_us": 1e6 * single_cpu / count,
        "cpu_ratio": batch_cpu / single_cpu,
    }


async def _drain(scene: Scene, topic: str, count: int, loops: list[Loop], prefetch: int) -> tuple[float, float]:
    """Consume the topic's `count` messages. Returns the members' CPU time, and the time that has passed."""
    name = f"{topic}-{prefetch}"
    left = count
    is_drained = asyncio.Event()

    async def run(commits: AsyncIterator[int]) -> None:
        nonlocal left
        async for committed in commits:
            left -= committed
            if not left:
                is_drained.set()

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        clients = [await stack.enter_async_context(Client(scene.leader_url, timeout=60)) for _ in loops]
        cpu_before = cpu_seconds(scene.members.pids)
        began = time.perf_counter()
        consumers = [client.consume(name, topic=topic, prefetch=prefetch) for client in clients]
        await asyncio.gather(*map(stack.enter_async_context, consumers))
        readers = [group.create_task(run(loop(consumer))) for loop, consumer in zip(loops, consumers, strict=True)]
        await is_drained.wait()
        seconds = time.perf_counter() - began
        for url in scene.members.urls:  # a linearizable read waits until the member has applied all commits
            async with Client(url, timeout=60) as client:
                await client.get("handled")
        cpu = cpu_seconds(scene.members.pids) - cpu_before

        for reader in readers:
            reader.cancel()
        stored = await clients[0].get(f"handled/{name}/", prefix=True, count_only=True)
    if stored.count != count:
        raise RefusedError(f"{count} messages have left {stored.count} keys")
    return cpu, seconds
