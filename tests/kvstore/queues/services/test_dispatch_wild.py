"""A consumer group gets each message once and in order while keys are deferred, options change and history is
pruned.
"""

import asyncio
import os
from collections import defaultdict
from random import Random

import pytest

from kvstore.client import Client
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import gaps, prune
from tests.kvstore.store.services.member import RunningMember

client = small_windows.client  # a fixture
member = small_windows.member  # a fixture

MESSAGES = 80


@pytest.mark.parametrize("seed", range(int(os.environ.get("WILD", "1"))))
async def test_no_message_is_lost_duplicated_or_reordered(member: RunningMember, client: Client, seed: int) -> None:
    rng = Random(seed)
    sent: dict[bytes, list[int]] = defaultdict(list)
    received: dict[bytes, list[int]] = defaultdict(list)

    async def publish() -> None:
        for number in range(MESSAGES):
            key = rng.choice("aaaabbbcd")
            sent[key.encode()].append(number)
            await client.publish("orders", str(number), key=key)
            if rng.random() < 0.05:
                await client.set_subscription("mail", topic="orders", retries=number)
            if rng.random() < 0.05:
                await prune(member, client)

    async def finish(message) -> None:
        await asyncio.sleep(rng.choice([0, 0, 0, 0.04]))  # a slow message lets its key fill the dispatch window
        received[message.key].append(int(message.value))
        await messages.done(message)

    async with client.consume("mail", topic="orders") as messages, asyncio.TaskGroup() as handlers:
        handlers.create_task(publish())
        reader = aiter(messages)
        for _ in range(MESSAGES):
            handlers.create_task(finish(await anext(reader)))
    assert (received, gaps(member)) == (sent, 0)
