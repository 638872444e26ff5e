"""The state of an unfinished chord. Every write is idempotent, so a task that runs twice counts once.

A chord is a group of tasks, its *header*, and a final task, its *body*. The header is complete when count equals size.

celery/chords/GROUP/size          the number of tasks in the header
celery/chords/GROUP/count         the tasks that have finished, less those that were added to the header later
celery/chords/GROUP/parts/TASK    the outcome of a task
celery/chords/GROUP/added/TASK    a task that was added later
celery/chords/GROUP/shape         the header's structure, if it has nested groups
"""

from dataclasses import dataclass
from typing import cast

from kvstore.client import Client, txn
from kvstore.client.types import GetResult
from kvstore.contrib.celery import results


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a chord whose tasks have all finished."""

    parts: list[bytes]  # the tasks' outcomes, in the order in which the tasks finished
    shape: bytes | None


@dataclass(frozen=True, slots=True)
class Chord:
    prefix: str
    ttl: float | None

    async def set_size(self, client: Client, size: int) -> None:
        await results.put(client, f"{self.prefix}size", str(size), ttl=self.ttl)

    async def set_shape(self, client: Client, shape: bytes | str) -> None:
        await results.put(client, f"{self.prefix}shape", shape, ttl=self.ttl)

    async def add_task(self, client: Client, task_id: str) -> None:
        await self._count_once(client, f"{self.prefix}added/{task_id}", value=b"", amount=-1)

    async def finish_task(self, client: Client, task_id: str, outcome: bytes | str) -> bool:
        """Record a task's outcome, and return whether it was the last one.

        A repeated call returns the same until the chord is deleted. So if a worker dies before it has sent the chord's
        body, the task's next run sends it.
        """
        return await self._count_once(client, f"{self.prefix}parts/{task_id}", outcome, amount=1)

    async def _count_once(self, client: Client, key: str, value: bytes | str, amount: int) -> bool:
        """Create the key and add to the counter, unless the key exists. Return whether it has completed the chord."""
        counter = f"{self.prefix}count"
        reads = [txn.get(key, keys_only=True), txn.get(counter), txn.get(f"{self.prefix}size")]
        transaction = txn.txn(
            when=[txn.version(key).equals(0)],
            then=[txn.put(key, value, ttl=self.ttl), txn.increment(counter, amount, ttl=self.ttl), *reads],
            otherwise=reads,
        )
        outcome = await results.commit(client, transaction)
        part, count, size = cast(list[GetResult], outcome.responses[-len(reads) :])
        if size.value is None or count.value != size.value:
            return False
        # The last task is the one whose key was written together with the counter's final value.
        return part.kvs[0].mod_revision == count.kvs[0].mod_revision

    async def read(self, client: Client) -> Header | None:
        """Return the header, or None if the chord has been deleted or has expired."""
        records = [stored async for stored in client.get_stream(self.prefix, prefix=True)]
        records.sort(key=lambda stored: stored.mod_revision)
        values = {stored.key.decode().removeprefix(self.prefix): stored.value for stored in records}
        parts = [value for name, value in values.items() if name.startswith("parts/")]
        # The counter expires no later than the oldest part. So if the counter still exists, no part has expired.
        return Header(parts, values.get("shape")) if "count" in values else None

    async def delete(self, client: Client) -> None:
        await client.delete(self.prefix, prefix=True)
