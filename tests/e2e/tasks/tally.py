"""Counts numbers into 100 counters: as the tasks of `app`, or as a consumer with `python tally.py ENDPOINTS`."""

import asyncio
import sys

from kvstore.client import Client, txn
from kvstore.tasks import App, current

COUNTERS = 100
app = App()


@app.task(queue="tally", retries=1000, backoff=0.1)
async def add(number: int) -> None:
    current().increment(f"sums/{number % COUNTERS}", number)


async def consume(endpoints: str) -> None:
    async with (
        Client(endpoints, timeout=60, dial_timeout=60) as client,
        client.consume("tally", prefetch=50, ttl=5) as messages,
        asyncio.TaskGroup() as group,
    ):
        async for message in messages:
            number = int(message.value)
            group.create_task(messages.done(message, [txn.increment(f"sums/{number % COUNTERS}", number)]))


if __name__ == "__main__":
    asyncio.run(consume(sys.argv[1]))
