"""A consumer of the subscription `count`, for test_topics.py.

    python -m tests.e2e.tasks.counting_reader ENDPOINTS

Each message has a sequence number within its key. Acknowledging it increments that key's counter, but only if the
message is the next in order.
"""

import asyncio
import sys

from kvstore.client import Client, txn


async def main(endpoints: str) -> None:
    async with Client(endpoints, timeout=60, dial_timeout=60) as client, client.consume("count", ttl=5) as messages:
        async for message in messages:
            key = message.key.decode()
            number = int(message.value)
            now = txn.put(f"read/{key}", str(number))
            done = await messages.done(message, [now], [txn.version(now.key).equals(number)])
            if not done and messages.has(message):
                await client.put(f"wrong/{key}/{number}", message.task)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
