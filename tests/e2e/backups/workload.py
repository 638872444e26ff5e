"""A load of keys, tasks and messages, and a check of what a restore has kept of them."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from kvstore.client import Client, SyncClient, txn
from kvstore.client.errors import ClientError
from kvstore.client.types import Change
from kvstore.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from kvstore.pb.tasks_pb2 import Task

URL = "s3://backups/prod"
LOST_SECONDS_MAX = 10


def marker(key: str) -> TxnRequest:
    return TxnRequest(success=[RequestOp(request_put=PutRequest(key=key.encode()))])


class Load:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.acknowledged: dict[int, tuple[bytes, bytes, float]] = {}  # revision: (key, value, time)
        self._numbers = itertools.count()
        work = (self._write, self._write, self._submit, self._work, self._publish, self._subscribe, self._consume)
        self._tasks = [asyncio.create_task(self._repeat(one)) for one in work]

    async def stop(self) -> None:
        for task in self._tasks:
            assert not task.done(), task.exception()
            task.cancel()
        await asyncio.wait(self._tasks)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            with suppress(ClientError):
                await work()
            await asyncio.sleep(0.02)

    async def _write(self) -> None:
        number = next(self._numbers)
        key = b"keys/%d" % (number % 50)
        value = b"%d" % number * (2000 if number % 31 == 0 else 1)
        revision = (await self.client.put(key, value)).header.revision
        self.acknowledged[revision] = (key, value, time.monotonic())
        if number % 7 == 0:
            await self.client.delete(key)
        if number % 100 == 0:
            await self.client.compact(revision)

    async def _submit(self) -> None:
        id_ = str(next(self._numbers))
        await self.client.tasks.submit([Task(id=id_, queue=f"q{int(id_) % 2}", name="n")], marker(f"submitted/{id_}"))

    async def _work(self) -> None:
        async with self.client.session(ttl=5) as session:
            async for response in self.client.tasks.work(session.lease, ["q0"], 4):
                for attempt in response.attempts:
                    id_ = attempt.task.id
                    await self.client.tasks.complete(id_, attempt.token, txn=marker(f"completed/{id_}"))

    async def _publish(self) -> None:
        await self.client.publish("topic", str(next(self._numbers)), key="same")

    async def _subscribe(self) -> None:
        async with self.client.subscribe("ordered", topic="topic", ttl=2) as changes:
            async for change in changes:
                await changes.done(change, [txn.put(f"ordered/{change.revision}", "")])
                await asyncio.sleep(0.05)  # slower than the publisher, so that messages are unread

    async def _consume(self) -> None:
        async with self.client.consume("group", topic="topic", ttl=2) as messages:
            async for message in messages:
                await messages.done(message, [txn.put(f"group/{message.change.revision}", "")])
                await asyncio.sleep(0.05)


def marked(history: list[Change], prefix: str) -> set[str]:
    keys = [change.event.kv.key.decode(errors="replace") for change in history]
    return {key.removeprefix(prefix) for key in keys if key.startswith(prefix)}


def check_state(client: SyncClient, history: list[Change]) -> None:
    """Assert that the keys, tasks and offsets are those that the history implies."""
    keys = {}
    for change in history:
        keys[change.event.kv.key] = change.event.kv
    live = [kv for _, kv in sorted(keys.items()) if kv.version]
    assert list(client.state_at("", prefix=True, revision=history[-1].revision)) == live
    tasks = [task for queue in ("q0", "q1") for task in all_tasks(client, queue)]
    assert {task.id for task in tasks} == marked(history, "submitted/")
    assert {task.id for task in tasks if task.state == "done"} == marked(history, "completed/")

    published = [change.revision for change in history if change.event.kv.key.startswith(b"kvstore/topics/")]
    published.append(client.publish("topic", "the end", key="same").revision)
    read = marked(history, "ordered/")
    unread = [revision for revision in published if str(revision) not in read]
    with client.subscribe("ordered", topic="topic") as changes:
        assert [change.revision for change in itertools.islice(changes, len(unread))] == unread
    consumed = marked(history, "group/")
    with client.consume("group", topic="topic") as messages:
        for revision, message in zip([one for one in published if str(one) not in consumed], messages, strict=False):
            assert message.change.revision == revision
            messages.done(message)


def all_tasks(client: SyncClient, queue: str) -> Iterator:
    after = ""
    while True:
        tasks, after = client.tasks.find(queue, after=after)
        yield from tasks
        if not after:
            return
