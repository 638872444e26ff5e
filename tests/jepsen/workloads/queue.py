"""A queue built from keys: a transaction deletes the key with the lowest create_revision if it still exists."""

from __future__ import annotations

import random
from typing import Any

from kvstore.client import txn
from tests.jepsen.workloads.base import Client, NotDone, Workload

PREFIX = "queue/"
# The queue's length is limited because most dequeues lose the race for the head. A long queue takes minutes to drain.
LENGTH_MAX = 200


class Queue(Workload):
    prefix = PREFIX

    def __init__(self) -> None:
        super().__init__()
        self._length = 0  # an upper bound on the queue's length; it includes enqueues with an unknown outcome

    async def one(self, client: Client, rng: random.Random) -> None:
        if self._length < LENGTH_MAX and rng.random() < 0.5:
            self._length += 1
            element = next(self.values)
            await client.record("enqueue", PREFIX, element, self._enqueue(client, element))
        else:
            await self._take(client)

    async def _take(self, client: Client) -> Any:
        """Peek and then dequeue, so that the history names the element even if the dequeue's outcome is unknown."""
        oldest = await client.record("peek", PREFIX, None, self._peek(client))
        if oldest:
            taken = await client.record("dequeue", PREFIX, oldest, self._dequeue(client, *oldest))
            self._length -= taken is not None
            return taken
        self._length = 0 if oldest == [] else self._length
        return oldest

    async def _enqueue(self, client: Client, element: int) -> tuple[Any, int, dict[str, Any]]:
        key = f"{PREFIX}{element:08}"
        answer = await client.ours.txn([txn.create_revision(key).equals(0)], [txn.put(key, str(element))])
        if not answer.succeeded:
            raise NotDone("compare", answer.header.revision)
        return element, answer.header.revision, {"wrote": {key: str(element)}}

    async def _peek(self, client: Client) -> tuple[Any, int, dict[str, Any]]:
        """Read the oldest element as [element, create_revision], or [] if the queue is empty."""
        answer = await client.ours.get(PREFIX, prefix=True, limit=1, sort_by="create", order="ascend")
        found = [[int(kv.value), kv.create_revision] for kv in answer.kvs]
        return found[0] if found else [], answer.header.revision, {}

    async def _dequeue(self, client: Client, element: int, created: int) -> tuple[Any, int, dict[str, Any]]:
        key = f"{PREFIX}{element:08}"
        answer = await client.ours.txn([txn.create_revision(key).equals(created)], [txn.delete(key)])
        if not answer.succeeded:
            raise NotDone("compare", answer.header.revision)
        return [element, created], answer.header.revision, {"wrote": {key: None}}

    async def final(self, client: Client) -> bool:
        """Dequeue until the queue is empty."""
        while True:
            oldest = await client.record("peek", PREFIX, None, self._peek(client))
            if not oldest:
                return oldest is not None
            await client.record("dequeue", PREFIX, oldest, self._dequeue(client, *oldest))
