"""Three members with a small quota and otherwise the defaults need no operator. Each test takes minutes.

Run them with `pytest -m long -s -n 0 tests/e2e/limits/test_full_store.py`, which prints their figures.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.errors import NoSpace
from kvstore.pb.tasks_pb2 import Task
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

MIB = 1 << 20
UNMERGED_MIB = 256  # RocksDB frees pruned values only when it merges eight flushed memtables


class Traffic:
    """Programs that keep up with their work. A refusal raises."""

    def __init__(self, client, attempts, consumer):
        self._client = client
        self._attempts = attempts
        self._consumer = consumer
        self._messages = aiter(consumer)

    async def put(self, size):
        await self._client.put("state", os.urandom(size))

    async def message(self, size, key):
        value = os.urandom(size)
        await self._client.publish("orders", value, key=key)
        message = await anext(self._messages)
        assert message.value == value
        assert await self._consumer.done(message)

    async def task(self, size):
        await self._client.tasks.submit([Task(payload=os.urandom(size))])
        attempt = await anext(self._attempts)
        assert (await self._client.tasks.complete(attempt.task.id, attempt.token)).completed


@asynccontextmanager
async def traffic_of(client: Client) -> AsyncIterator[Traffic]:
    async with client.session(600) as session, client.consume("mail", topic="orders", ttl=600) as consumer:
        stream = client.tasks.work(session.lease, ["default"], 1)
        async with aclosing(attempt async for response in stream for attempt in response.attempts) as attempts:
            yield Traffic(client, attempts, consumer)


def store_mib(cluster: Cluster) -> int:
    """Return the size of the largest member's store on disk, without its Raft log."""
    sizes = []
    for member in cluster.members:
        size = 0
        for folder, _, names in os.walk(member.data_dir):
            for name in names:
                if name.endswith((".sst", ".blob")):
                    with suppress(FileNotFoundError):
                        size += Path(folder, name).stat().st_size
        sizes.append(size)
    return max(sizes) // MIB


async def test_twenty_quotas_pass_without_a_refusal(tmp_path):
    """A finished task stays for a minute, so the rounds are paced to two fifths of the quota in tasks a minute."""
    quota = 64 * MIB
    size = MIB // 4
    rounds = 20 * quota // (9 * size) + 1
    round_seconds = 60 * size / (0.4 * quota)
    fullest = disk = 0
    with Cluster(3, tmp_path, flags=[f"--quota-backend-bytes={quota}"]) as cluster:
        async with Client(cluster.endpoints, timeout=120) as client, traffic_of(client) as traffic:
            for number in range(rounds):
                end = time.monotonic() + round_seconds
                for part in range(4):
                    await traffic.put(size)
                    await traffic.message(size, key=f"{number}.{part}")
                await traffic.task(size)
                fullest = max(fullest, (await client.status()).db_size_in_use)
                disk = max(disk, store_mib(cluster))
                await asyncio.sleep(end - time.monotonic())
            assert not (await client.alarms()).alarms
        assert not any("refusing" in member.log() for member in cluster.members)
    print(f"\n{rounds * 9 * size // MIB} MiB passed; at most {fullest / quota:.0%} of the quota and {disk} MiB on disk")


async def test_others_go_on_beside_an_abandoned_queue_and_subscription(tmp_path):
    quota = 16 * MIB
    size = MIB // 8
    with Cluster(3, tmp_path, flags=[f"--quota-backend-bytes={quota}"]) as cluster:
        async with Client(cluster.endpoints, timeout=120) as client, traffic_of(client) as traffic:

            async def play_round():
                await traffic.put(8 * size)
                await traffic.message(size, key="ann")
                await traffic.task(100)

            await play_round()  # the others' keys exist before the queue fills its share
            await client.set_subscription("abandoned", topic="clicks")
            with pytest.raises(NoSpace, match='the queue "abandoned"') as full_queue:  # noqa: PT012
                for _ in range(quota // size):
                    await client.tasks.submit([Task(queue="abandoned", payload=os.urandom(size))])
            with pytest.raises(NoSpace, match='the subscription "abandoned"') as full_topic:  # noqa: PT012
                for published in count():
                    assert published * size < 10 * quota
                    await client.publish("clicks", b"%d " % published + os.urandom(size))
            print(f"\n{full_queue.value}\nafter {published * size // MIB} MiB: {full_topic.value}")

            disk = []
            for _ in range(8):
                largest = 0
                for _ in range(5 * quota // (9 * size) + 1):
                    await play_round()
                    largest = max(largest, store_mib(cluster))
                disk.append(largest)
                with pytest.raises(NoSpace):
                    await client.publish("clicks", "")
            print(f"MiB on disk at most, during each further five quotas: {disk}")
            assert max(disk) < 5 * quota // MIB + UNMERGED_MIB

            async with client.consume("abandoned", ttl=600, prefetch=1) as consumer:
                messages = aiter(consumer)
                for number in range(published):
                    message = await anext(messages)
                    assert message.value.startswith(b"%d " % number)
                    await consumer.ack(message)
            assert not (await client.alarms()).alarms
            print(f"all {published} unread messages have arrived")
