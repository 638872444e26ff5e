"""With default policies, many times the store's quota passes through it, and no write is refused.

A finished task stays for a minute, so the load is paced to half of the quota in tasks for each minute of the cluster.
"""

import asyncio
import time
from contextlib import aclosing

import pytest

from kvstore.client import Client
from kvstore.embedded import Member
from kvstore.operations.retention import jobs
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.space import task_pruning, topic_keys

QUOTA = 4_000_000
VALUE = bytes(20_000)


@pytest.mark.timeout(5400)
@pytest.mark.parametrize(
    ("quotas", "minute"),
    [
        pytest.param(4, 1, marks=pytest.mark.slow, id="short"),
        pytest.param(100, 2, marks=pytest.mark.long, id="fast"),
        pytest.param(100, 60, marks=pytest.mark.long, id="real_time"),
    ],
)
async def test_keys_tasks_and_messages_pass_through_the_store(quotas, minute, monkeypatch):
    """`minute` is the seconds for which a finished task stays. Each round writes two keys, two messages and a task."""
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", task_pruning.TASK_AGE_MS_MIN * minute // 60)
    # Or the rest after a step that the machine has delayed would last as long as many of these faster rounds.
    monkeypatch.setattr(jobs, "SCAN_REST_FACTOR", jobs.SCAN_REST_FACTOR * minute / 60)
    monkeypatch.setattr(topic_keys, "SEARCH_PAUSE_FACTOR", topic_keys.SEARCH_PAUSE_FACTOR * minute / 60)
    round_seconds = minute * len(VALUE) / (QUOTA / 2)
    largest = 0
    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address, timeout=60) as client, client.session(60) as session:
            stream = client.tasks.work(session.lease, ["default"], 1)
            attempts = (attempt async for response in stream for attempt in response.attempts)
            async with aclosing(attempts), client.consume("mail", topic="orders") as consumer:
                messages = aiter(consumer)
                for number in range(quotas * QUOTA // (5 * len(VALUE))):
                    end = time.monotonic() + round_seconds
                    await client.put("state", VALUE)
                    await client.put(f"sessions/{number}", VALUE)
                    await client.delete(f"sessions/{number - 1}")
                    for key in ("", str(number)):
                        await client.publish("orders", VALUE, key=key)
                        assert await consumer.done(await anext(messages))
                    await client.tasks.submit([Task(payload=VALUE)])
                    attempt = await anext(attempts)
                    assert (await client.tasks.complete(attempt.task.id, attempt.token)).completed
                    largest = max(largest, (await client.status()).db_size_in_use)
                    await asyncio.sleep(end - time.monotonic())
            assert not (await client.alarms()).alarms
    print(f"{quotas} times the quota has passed through, and the store held at most {largest / QUOTA:.0%} of it")
