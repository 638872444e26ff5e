"""Tests subscriptions with timeouts, outages, unusual exceptions and invalid options."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, Message, txn
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import Unavailable
from kvstore.client.history import follow_lists
from kvstore.client.topics import gaps
from kvstore.client.topics.failures import failure_of
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        yield client


async def test_polling_with_a_short_timeout_receives_a_change_and_its_retry(client: Client) -> None:
    await client.publish("orders", "a cat")
    async with asyncio.timeout(30), client.subscribe("mail", topic="orders", backoff=0.2) as orders:
        for _ in range(2):
            change = None
            while change is None:
                with suppress(TimeoutError):
                    change = await asyncio.wait_for(anext(aiter(orders)), 0.001)
            assert change.event.kv.value == b"a cat"
            await orders.failed(change, "no")


async def test_a_subscriber_continues_after_an_outage(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def break_after_one_batch(*arguments: Any) -> AsyncGenerator[Any]:
        monkeypatch.undo()
        async with aclosing(follow_lists(*arguments)) as lists:
            yield (await anext(lists))[:1]
        raise Unavailable("no member responds")

    monkeypatch.setattr(gaps, "follow_lists", break_after_one_batch)
    await client.txn(then=[txn.put(f"orders/{name}", name) for name in "abc"])
    async with client.subscribe("mail", "orders/", prefix=True) as orders:
        changes = aiter(orders)
        assert [(await anext(changes)).event.kv.value for _ in range(3)] == [b"a", b"b", b"c"]


def test_every_exception_except_an_interruption_counts_as_a_failure() -> None:
    class Panic(BaseException):
        pass

    assert "Panic" in failure_of(Panic())
    assert "Panic" in failure_of(BaseExceptionGroup("", [Panic(), KeyboardInterrupt()]))
    assert not failure_of(BaseExceptionGroup("", [Unavailable("no leader"), asyncio.CancelledError()]))


async def test_invalid_or_conflicting_options_are_rejected(client: Client) -> None:
    wrong: list[dict[str, Any]] = [
        {"key": "config"},
        {"only_new": True, "from_revision": 2},
        {"on_gap": "skip"},
        {"topic": ["orders", "payments"]},
    ]
    for options in wrong:
        for read in (client.consume, client.subscribe):
            with pytest.raises(InvalidOption):
                read("mail", **{"topic": "orders"} | options)
    with pytest.raises(InvalidOption, match="prefetch"):
        client.consume("mail", topic="orders", prefetch=0)


async def test_a_change_of_another_subscription_does_not_move_the_offset(client: Client) -> None:
    for topic in ("orders", "orders", "payments"):
        await client.publish(topic, "")
    async with client.subscribe("a", topic="orders") as orders, client.subscribe("b", topic="payments") as payments:
        order = await anext(aiter(orders))
        payment = await anext(aiter(payments))
        for wrong in (payment, None, [order]):
            for settle in (orders.done, orders.ack):
                with pytest.raises(InvalidOption):
                    await settle(wrong)
        assert await orders.done(Message.of(order))
        assert (await anext(aiter(orders))).revision == order.revision + 1
        with pytest.raises(RuntimeError, match="entered already"):
            await orders.__aenter__()


async def test_error_names_the_argument_with_the_wrong_type(client: Client) -> None:
    for start in ("2h ago", time.time(), int(time.time())):
        with pytest.raises(InvalidOption, match="from_time"):
            client.consume("mail", topic="orders", from_time=start)
    for name, call in (
        ("topic", client.publish(None, "")),
        ("expected", client.publish("orders", "", expected="1")),
        ("expected", client.append("stream", "", expected="0")),
        ("each event", client.append("stream", ["a", "b"])),
    ):
        with pytest.raises(InvalidOption, match=name):
            await call
