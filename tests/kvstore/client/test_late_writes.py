"""A write that the client has given up on, and that reaches the log later, must not undo what came after it."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from kvstore.client import Client, errors, txn
from kvstore.client.calls.idempotency import KeySource
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.calls.keyed_write import KeyedWrite
from kvstore.common.idempotency import RETENTION_MS
from kvstore.kvctl.mirror_requests import Deadlines, Destination
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.store.live import Live


class Delay:
    """Holds back the client's next write until `land`. Its call times out at once, or with `hangs` at `land`."""

    def __init__(self, client: Client, *, hangs: bool = False) -> None:
        self.has_begun = asyncio.Event()
        self._has_landed = asyncio.Event()
        self._hangs = hangs
        self._calls: Any = client._calls
        self._calls._dispatcher.call = partial(self._hold, self._calls._dispatcher.call)

    async def _hold(
        self, call: Any, call_class: Any, method: Any, request: Any, *arguments: Any, **options: Any
    ) -> Any:
        if not call_class.is_write:
            return await call(call_class, method, request, *arguments, **options)
        del self._calls._dispatcher.call
        key = self._calls._features.key_for(request) if call_class is KeyedWrite else None
        self._send = partial(self._calls.mutate, method, request, None, key)
        self.has_begun.set()
        if self._hangs:
            await self._has_landed.wait()
        raise errors.DeadlineExceeded("held back", outcome_unknown=True)

    async def land(self) -> None:
        await self._send()
        self._has_landed.set()


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    """The library's own loops repeat a write even without `retry_writes`."""
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=30, retry_writes=False) as client:
        await client.put("ready", "", idempotency_key="ready")  # the client learns the cluster's time
        yield client


async def cancel(task: asyncio.Task[Any], delay: Delay) -> None:
    await delay.has_begun.wait()
    task.cancel()
    await asyncio.wait([task])


async def test_late_release_leaves_the_next_acquisition(client: Client) -> None:
    async with client.session() as session:
        async with client.lock("a", session=session):
            release = Delay(client)
        async with client.lock("a", session=session) as lock:
            await release.land()
            assert (await client.get(lock.key)).kvs


async def test_cancelled_resignation_leaves_the_next_campaign(client: Client) -> None:
    async with client.election("a") as election:
        await election.campaign("v")
        resignation = Delay(client, hangs=True)
        await cancel(asyncio.create_task(election.resign()), resignation)
        await election.campaign("v")
        await resignation.land()
        assert await election.leader()


async def test_late_join_leaves_no_key_after_the_release(client: Client) -> None:
    async with client.session() as session:
        join = Delay(client)
        async with client.lock("a", session=session) as lock:
            pass
        await join.land()
        assert not (await client.get(lock.key)).kvs


async def test_cancelled_join_leaves_no_key(client: Client) -> None:
    async with client.election("a") as election:
        join = Delay(client, hangs=True)
        await cancel(asyncio.create_task(election.campaign("v")), join)
        await join.land()
        assert await election.leader() is None


async def test_late_proclamation_leaves_the_next_value(client: Client) -> None:
    async with client.election("a") as election:
        await election.campaign("first")
        proclamation = Delay(client)
        await election.proclaim("second")
        await election.proclaim("third")
        await proclamation.land()
        assert (await client.get(election.key)).value == b"third"


async def test_late_write_of_a_mirror_leaves_the_next_value(client: Client) -> None:
    destination = Destination(client, b"", b"", ops_max=10, stores_ttls=False, ttl_seconds_min=1, warn=print)
    write = Delay(client)
    await destination.write({b"k": b"old"}, Deadlines())
    await destination.write({b"k": b"new"}, Deadlines())
    await write.land()
    assert (await client.get("k")).value == b"new"


@pytest.mark.parametrize("join", [Client.consume, Client.subscribe])
async def test_done_that_has_returned_false_does_not_commit_later(client: Client, join: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(shutdown_on_exit=False))
    async with join(client, "readers", "message") as messages:
        await client.put("message", "")
        async for message in messages:
            commit = Delay(client)
            effects = [txn.put("effect"), Task(name="traced")]
            assert not await messages.done(message, effects, [txn.value("gate").equals("open")])
            await client.put("gate", "open")
            await commit.land()
            break
    assert not (await client.get("effect")).kvs


def outlast_next_key(client: Client) -> None:
    """Make the client's next write end as it does after a long outage."""
    dispatcher: Any = client._calls._dispatcher
    call = dispatcher.call

    async def expire(call_class: Any, *arguments: Any, **options: Any) -> Any:
        if not call_class.is_write:
            return await call(call_class, *arguments, **options)
        del dispatcher.call
        raise errors.IdempotencyKeyExpired("too late", outcome_unknown=True)

    dispatcher.call = expire


@pytest.mark.parametrize("join", [Client.consume, Client.subscribe])
async def test_done_goes_on_after_its_key_has_expired(client: Client, join: Any) -> None:
    async with join(client, "readers", "message") as messages:
        await client.put("message", "")
        async for message in messages:
            outlast_next_key(client)
            assert await messages.done(message, [txn.increment("effects")])
            break
    assert (await client.get("effects")).value == b"1"


async def test_lock_is_released_after_the_key_of_its_release_has_expired(client: Client) -> None:
    async with client.session() as session:
        async with client.lock("lock", session=session):
            outlast_next_key(client)
        assert not (await client.get("lock", prefix=True)).kvs


async def test_pause_of_a_schedule_is_not_repeated_after_its_key_has_expired(client: Client) -> None:
    await client.tasks.set_schedule("yearly", Task(name="job"), cron="0 0 1 1 *")
    outlast_next_key(client)
    with pytest.raises(errors.IdempotencyKeyExpired):
        await client.tasks.pause_schedule("yearly")


async def test_kept_key_is_replaced_when_the_cluster_would_refuse_it() -> None:
    source = KeySource()

    async def write() -> None:
        key = source.key_for("request")
        assert source.key_for("request") == key != source.key_for("another request")
        source._log_time_offset += 2 * RETENTION_MS / 1000
        assert source.key_for("request") != key

    await keeping_keys(write)()
    assert source.key_for("request") != source.key_for("request")
