"""`kvctl topic` and `kvctl subscription`."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.errors import PreconditionFailed
from tests.kvstore.kvctl.processes import Outcome, run
from tests.kvstore.queues.services.topics import prune
from tests.kvstore.store.services.member import RunningMember

pytestmark = pytest.mark.slow


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


async def kvctl(member: RunningMember, *arguments: str) -> Outcome:
    """Run kvctl from a thread, because the member runs on this event loop."""
    return await asyncio.to_thread(run, "kvctl", f"--endpoints={member.url}", *arguments)


async def test_dead_letters_can_be_listed_and_redelivered(member: RunningMember) -> None:
    steering = "a \x1b[2Jcat"
    published = await kvctl(member, "topic", "publish", "orders/ann", steering, "--header=type=text", "--id=7")
    repeated = await kvctl(member, "topic", "publish", "orders", "again", "--id=7")
    assert repeated.ok() == published.ok()
    assert "nothing was published" in repeated.error
    assert not published.error
    assert (await kvctl(member, "topic", "list")).out == b"orders\n"
    assert (await kvctl(member, "subscription", "set", "mail", "--topic=ord*")).code == 0
    async with Client(member.url) as client:
        async with client.consume("mail") as messages:
            await messages.failed(await anext(aiter(messages)), "no such address", final=True)
        parked = (await kvctl(member, "subscription", "dead-letters", "mail")).out
        assert b"ann\ta \\x1b[2Jcat\ttype=text\tno such address" in parked
        # `parked` is an alias of `dead-letters`.
        assert (await kvctl(member, "subscription", "dead-letters", "mail")).out == parked
        assert (await kvctl(member, "subscription", "dead-letters", "mial")).code == 1
        listed = json.loads((await kvctl(member, "subscription", "list", "-w", "json")).out)
        assert (listed["topic"], listed["parked"]) == ("ord*", 1)
        assert (await kvctl(member, "subscription", "dead-letters", "mail", "--retry")).code == 0
        assert (
            b"1 waiting, 0 delayed, 0 running, 0 parked, 0 readers of ord*"
            in (await kvctl(member, "subscription", "list")).out
        )
    assert (await kvctl(member, "subscription", "delete", "mail")).code == 0
    assert (await kvctl(member, "subscription", "list")).out == b""
    assert "a topic name must have" in (await kvctl(member, "topic", "publish", "a b", "x")).error


async def test_subscription_commands_also_manage_ordered_subscriptions(member: RunningMember) -> None:
    async with Client(member.url) as client:
        for value in ("1", "2", "3"):
            await client.publish("pay", value)
        await client.put("kvstore/subscriptions/old", "2 0")
        (await kvctl(member, "subscription", "set", "sums", "--topic=pay", "--ordered", "--retries=5")).ok()
        (await kvctl(member, "subscription", "set", "sums", "--from=3")).ok()
        assert [one.retries for one in await client.tasks.subscriptions()] == [None, 5]
    table = (await kvctl(member, "subscription", "list", "-w", "table")).out.decode()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if "|" in line]
    assert rows[0][-3:] == ["KIND", "ACTIVE", "GAP"]
    assert [[*row[:3], row[7]] for row in rows[1:]] == [
        ["old", "unknown keys", "?", "ordered"],
        ["sums", "pay", "2", "ordered"],
    ]
    assert "does not exist yet" in (await kvctl(member, "subscription", "set", "sums", "--from=20261218")).error


async def test_durations_of_a_subscription_are_seconds_or_have_a_unit(member: RunningMember) -> None:
    options = ("subscription", "set", "mail", "--topic=orders")
    (await kvctl(member, *options, "--backoff=1m30s", "--run-timeout=.5")).ok()
    async with Client(member.url) as client:
        [found] = await client.tasks.subscriptions()
    assert (found.backoff, found.run_timeout) == (90, 0.5)
    (await kvctl(member, *options, "--backoff=-1")).failed(2, "--backoff", "is not a duration")


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
async def test_dead_letter_without_its_message_is_not_retried(member: RunningMember, kind: str) -> None:
    async with Client(member.url) as client:
        async with getattr(client, kind)("mail", topic="orders") as messages:
            reader = aiter(messages)
            for value in "12":
                await client.publish("orders", value)
                await messages.failed(await anext(reader), "no", final=True)
        gone, _ = sorted([one.id async for one in client.dead_letters("mail")])
        await prune(member, client, unchecked=True)
        with pytest.raises(PreconditionFailed, match="pruned or erased"):
            await client.tasks.retry(gone)
        done = await kvctl(member, "subscription", "dead-letters", "mail", "--retry")
        assert (done.code, "skipped 1" in done.error) == (1, True)
        done = await kvctl(member, "task", "retry", "--queue=kvstore/subscription/mail", "--all")
        assert (done.out, "skipped 1" in done.error) == (b"0\n", True)
