"""Tests the bound on a client's calls in flight."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, errors
from kvstore.client.calls import in_flight
from kvstore.client.calls.in_flight import CallsInFlight
from kvstore.errors import rate_limited
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.client.fake import FakeMember, answer, hang
from tests.kvstore.store.live import Live
from tests.support.waiting import until

PLACES = 2
HOUR = 3600


@pytest.fixture(autouse=True)
def few_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "CALLS_MAX", PLACES)


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=60) as client:
        yield client


def occupy(calls: CallsInFlight, outcome: asyncio.Future[None]) -> asyncio.Future[list]:
    return asyncio.gather(*[calls.run(lambda _: outcome, HOUR) for _ in range(PLACES)], return_exceptions=True)


async def test_call_that_was_never_sent_has_a_known_outcome() -> None:
    async with FakeMember(hang) as member:
        async with Client(member.url, timeout=HOUR) as client:
            puts = asyncio.gather(*[client.put("key") for _ in range(3 * PLACES)], return_exceptions=True)
            await until(lambda: len(member.arrived) >= PLACES, "the first puts")
            for write in (client.put, partial(client.put, idempotency_key="own"), client.publish):
                with pytest.raises(errors.DeadlineExceeded, match="not sent") as raised:
                    await write("key", "value", timeout=0.01)
                assert not raised.value.outcome_unknown
        # Closing the client ends the calls that still wait.
        assert [error.outcome_unknown for error in await puts] == [True] * PLACES + [False] * 2 * PLACES
        assert len(member.arrived) == PLACES


async def test_waits_for_tasks_and_renewals_take_no_place(client: Client) -> None:
    await client.tasks.submit([Task(id="id", name="job")])
    waits = asyncio.gather(*[client.tasks.get("id", wait=True) for _ in range(PLACES)])
    lease = await client.lease_grant(60)
    await client.tasks.cancel("id")
    await waits

    outcome = asyncio.Future[None]()
    holders = occupy(client._calls._in_flight, outcome)
    await asyncio.sleep(0)
    assert (await client.lease_keep_alive_once(lease.id)).ttl == 60
    outcome.set_result(None)
    await holders


async def test_rate_limited_calls_make_way_for_the_call_that_they_wait_for() -> None:
    is_drained = asyncio.Event()

    async def script(member, request, context):
        if request.key == b"drain":
            is_drained.set()
        if not is_drained.is_set():
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, rate_limited("the queue is full", 10).message)
        return await answer(member, request, context)

    async with FakeMember(script) as member, Client(member.url, timeout=30) as client:
        await asyncio.gather(*[client.put(key) for key in ["fill"] * PLACES + ["drain"]])


async def test_calls_keep_their_order_and_cancelled_ones_free_their_places() -> None:
    calls = CallsInFlight(dial_timeout=HOUR)
    sent = []

    async def send(number: int, _timeout: float) -> None:
        sent.append(number)

    for _ in range(PLACES + 1):  # a lost place would stop a later round
        outcome = asyncio.Future[None]()
        holders = occupy(calls, outcome)
        waiting = [asyncio.create_task(calls.run(partial(send, number), HOUR)) for number in range(2)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        outcome.set_result(None)
        await asyncio.sleep(0)  # a place is free now, and call 1 is woken but not sent
        await calls.run(partial(send, 2), HOUR)
        await holders
    assert sent == [1, 2] * (PLACES + 1)


async def test_call_is_not_sent_just_before_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "SENDING_SHARE", 0)
    calls = CallsInFlight(dial_timeout=HOUR)
    quick_calls = [calls.run(lambda _: asyncio.sleep(0), 0.05) for _ in range(PLACES + 1)]
    with pytest.raises(errors.DeadlineExceeded):
        await asyncio.gather(*quick_calls)


async def test_waiting_calls_fail_when_the_client_cannot_connect() -> None:
    calls = CallsInFlight(dial_timeout=0)
    outcome = asyncio.Future[None]()
    holders = occupy(calls, outcome)
    waiting = asyncio.create_task(calls.run(lambda _: asyncio.sleep(0), HOUR))
    await asyncio.sleep(0)
    outcome.set_exception(errors.NotConnected("no member is up"))
    with pytest.raises(errors.NotConnected):
        await waiting
    await holders
