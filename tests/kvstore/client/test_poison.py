"""Only a message's own failure uses up its attempts, and a poison message is dead-lettered without its neighbours."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvstore.client import Client, SyncClient
from kvstore.client.errors import PermissionDenied, Unavailable
from kvstore.embedded import Member
from tests.support.waiting import until

CRASHING = """
import os, sys
from kvstore.client import SyncClient
client = SyncClient(sys.argv[1])
with client.consume(sys.argv[2]) as messages:
    for message in messages:
        if message.value == b"2":
            print(messages._target._inbox.receiver.session.lease, flush=True)
            os._exit(1)
        messages.ack(message)
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.fixture
def client(address: str) -> Iterator[SyncClient]:
    with SyncClient(address) as client:
        yield client


def fill(client: SyncClient, name: str, **options) -> None:
    for number in range(5):
        client.publish(name, str(number))
    client.set_subscription(name, topic=name, backoff=0.01, **options)


def drain(client: SyncClient, name: str) -> None:
    """Acknowledge what is left in the group's queue."""
    [left] = [one for one in client.tasks.subscriptions() if one.name == name]
    with client.consume(name) as messages:
        for _, message in zip(range(left.waiting + left.delayed + left.running), messages, strict=False):
            assert message.value != b"2"
            messages.done(message)


@pytest.mark.parametrize("error", [ValueError("bad \udcff byte"), SystemExit("cannot parse")])
def test_an_exception_fails_only_the_current_message(client: SyncClient, error: BaseException) -> None:
    name = type(error).__name__
    fill(client, name, retries=1)
    for _ in range(2):
        with pytest.raises(type(error)), client.consume(name) as messages:  # noqa: PT012
            for message in messages:
                if message.value == b"2":
                    raise error
                assert message.attempt == 1
                messages.ack(message)
    [dead] = client.dead_letters(name)
    assert (dead.message.value, dead.attempts) == (b"2", 2)
    assert name in dead.error


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(0), SystemExit(143), Unavailable("no leader")])
def test_interruption_of_a_consumer_does_not_fail_its_message(
    client: SyncClient, error: BaseException, request
) -> None:
    name = request.node.callspec.id
    fill(client, name, retries=0)
    with pytest.raises(type(error)), client.consume(name) as messages:  # noqa: PT012
        next(iter(messages))
        raise error
    assert not list(client.dead_letters(name))


@pytest.mark.slow
@pytest.mark.parametrize(("retries", "crashes"), [(0, 1), (1, 3)])
def test_message_that_kills_its_consumer_is_dead_lettered_alone(
    address: str, client: SyncClient, retries: int, crashes: int
) -> None:
    name = f"crash{retries}"
    fill(client, name, retries=retries)
    for _ in range(crashes):
        assert not list(client.dead_letters(name))
        command = [sys.executable, "-c", CRASHING, address, name]
        crashed = subprocess.run(command, capture_output=True, timeout=100, check=False)
        # Revoke the lease, rather than wait for the member to notice the crash.
        client.lease_revoke(int(crashed.stdout))
    drain(client, name)
    assert [one.message.value for one in client.dead_letters(name)] == [b"2"]


async def test_hung_handler_does_not_use_up_attempts_of_its_prefetched_messages(
    address: str, client: SyncClient
) -> None:
    fill(client, "hung", retries=0, run_timeout=1)
    async with Client(address) as both, both.consume("hung") as hung, both.consume("hung") as healthy:
        first = await anext(aiter(hung))
        await until(lambda: not hung.has(first), "the timeout")
        messages = aiter(healthy)
        for _ in range(4):
            message = await anext(messages)
            assert message.attempt == 1
            await healthy.done(message)
        await both.publish("hung", "5")
        await both.publish("hung", "6")
        await healthy.__aexit__(None, None, None)
        assert (await anext(aiter(hung))).value in (b"5", b"6")  # the consumer that hung receives messages again
    assert [one.message.value for one in client.dead_letters("hung")] == [first.value]


async def test_permanently_rejected_ack_raises(address: str, client: SyncClient, monkeypatch) -> None:
    async def deny(_: object) -> None:
        raise PermissionDenied("permission denied")

    async def consume() -> None:
        async with denied.consume("denied") as messages:
            async for message in messages:
                await messages.ack(message)

    fill(client, "denied", retries=0)
    async with Client(address) as denied:
        monkeypatch.setattr(denied.tasks, "complete_many", deny)
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(consume(), 60)
    assert not list(client.dead_letters("denied"))
