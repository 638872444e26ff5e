"""Consumer groups and ordered subscriptions support listing, changing, seeking and deleting in the same way."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, Message, txn
from kvstore.client.errors import (
    FutureRevision,
    InvalidRequest,
    MessagesPruned,
    NotFound,
    PreconditionFailed,
    RevisionError,
)
from kvstore.client.topics.options import subscription_request
from kvstore.kvctl.commands.subscription import _line
from kvstore.operations.gateway.metrics.tasks import subscription_metrics
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.queues.services.topics.lag import LagMeter
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

both_kinds = pytest.mark.parametrize("ordered", [False, True], ids=["group", "ordered"])


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    """A client that has published the messages 1 to 5, at revisions 2 to 6."""
    async with Client(member.url) as client:
        for number in range(1, 6):
            await client.publish("orders.eu", str(number), key="ann")
        yield client


def reader(client: Client, ordered: bool, **options: Any) -> Any:
    return (client.subscribe if ordered else client.consume)("mail", **options)


def number_of(item: Any) -> int:
    return int((item if isinstance(item, Message) else Message.of(item)).value)


async def take(opened: Any, items: AsyncIterator[Any], count: int) -> list[int]:
    found = []
    for _ in range(count):
        item = await anext(items)
        assert await opened.done(item)
        found.append(number_of(item))
    return found


async def prune(client: Client, member: RunningMember, revision: int) -> None:
    await client.compact(revision)
    await member.server.propose_one(Op.HISTORY, HistoryCommand(forget=revision).SerializeToString())


@both_kinds
async def test_subscription_to_a_topic_pattern_is_read_and_listed_with_its_lag(
    client: Client, member: RunningMember, ordered: bool
) -> None:
    await client.publish("orders.us", "6", id="a marker under the same prefix")
    await client.publish("orders", "0")
    async with reader(client, ordered, topic="orders.??") as opened:
        found = await take(opened, aiter(opened), 2)
        [one] = await client.tasks.subscriptions()
        assert (one.is_ordered, one.topic, one.consumers) == (ordered, "orders.??", 1)
        assert (one.waiting + one.running, bool(one.active_consumer)) == (4, ordered)
    lag, partial, _ = subscription_metrics(await LagMeter(member.server.replica, member.server.tasks).measure())
    assert ([value for _, value in partial.series], one.has_more) == ([0], False)
    assert [(labels[lag.labels.index("kind")], value) for labels, value in lag.series] == [
        ("ordered" if ordered else "group", 4)
    ]
    async with reader(client, ordered) as opened:
        found += await take(opened, aiter(opened), 4)
    assert sorted(found) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("limit", [("UNREAD_MAX", 2), ("MEASURE_SECONDS", 0)])
async def test_unfinished_count_of_the_lag_is_marked(
    client: Client, member: RunningMember, limit: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.set_subscription("mail", topic="orders.*", ordered=True)
    monkeypatch.setattr(f"kvstore.queues.services.topics.lag.{limit[0]}", limit[1])
    lag, partial, _ = subscription_metrics(await LagMeter(member.server.replica, member.server.tasks).measure())
    assert [value for _, value in (*lag.series, *partial.series)] == [limit[1], 1]
    [found] = await client.tasks.subscriptions()
    assert f"mail: {limit[1]}+ waiting" in _line(found)


@both_kinds
async def test_seek_takes_effect_on_a_running_consumer(client: Client, ordered: bool) -> None:
    async with reader(client, ordered, topic="orders.eu") as opened:
        items = aiter(opened)
        assert await take(opened, items, 3) == [1, 2, 3]
        held = await anext(items)
        await client.set_subscription("mail", from_revision=3)
        assert not await opened.done(held, [txn.put("written", "")])
        assert await take(opened, items, 1) == [2]
        assert not await opened.done(held)
        assert await take(opened, items, 1) == [3]
        await client.set_subscription("mail", only_new=True)
        await client.publish("orders.eu", "6", key="ann")
        while not await opened.done(item := await anext(items)):
            pass  # this message was in flight during the seek
        assert number_of(item) == 6
    assert (await client.get("written")).kvs == ()


@both_kinds
async def test_a_seek_that_is_sent_again_is_applied_once(client: Client, ordered: bool) -> None:
    await client.set_subscription("mail", topic="orders.eu", ordered=ordered)
    request = subscription_request("mail", b"", keep=False, only_new=True)
    await client.tasks.set_subscription(request)
    await client.publish("orders.eu", "6")
    await client.tasks.set_subscription(request)
    await client.publish("orders.eu", "7")
    async with reader(client, ordered) as opened:
        assert await take(opened, aiter(opened), 1) == [6]


@both_kinds
async def test_update_keeps_the_options_that_it_does_not_name(client: Client, ordered: bool) -> None:
    await client.set_subscription("mail", topic="orders.eu", ordered=ordered, retries=7, backoff=2, run_timeout=9)
    await client.set_subscription("mail", topic="orders.*", from_revision=3)
    await client.set_subscription("mail", run_timeout=0)
    [one] = await client.tasks.subscriptions()
    assert (one.is_ordered, one.topic, one.retries, one.backoff, one.run_timeout) == (ordered, "orders.*", 7, 2, None)


@both_kinds
async def test_invalid_patterns_offsets_and_kinds_are_refused(
    client: Client, member: RunningMember, ordered: bool
) -> None:
    for pattern in ("orders.>", "orders.#", "orders.+", "+.eu", ">", "orders.{eu,us}", "^orders", "orders%"):
        with pytest.raises(InvalidRequest, match="no special meaning"):
            await reader(client, ordered, topic=pattern).__aenter__()
    with pytest.raises(InvalidRequest, match="not a topic name"):
        await reader(client, ordered, topic="orders/+").__aenter__()
    with pytest.raises(FutureRevision):
        await reader(client, ordered, topic="orders.eu", from_revision=8).__aenter__()
    with pytest.raises(NotFound):
        await client.set_subscription("mail", ordered=ordered, retries=1)
    assert await client.tasks.subscriptions() == []
    await client.set_subscription("mail", topic="orders.eu", ordered=ordered, from_revision=7)
    with pytest.raises(RevisionError, match="in the future"):
        await client.set_subscription("mail", from_time=datetime(2100, 1, 1, tzinfo=UTC))
    await prune(client, member, 4)
    with pytest.raises(RevisionError, match="revision 3 has been pruned"):
        await client.set_subscription("mail", from_revision=3)
    with pytest.raises(PreconditionFailed, match="reads other keys"):
        await reader(client, ordered, topic="others").__aenter__()
    for options in ({"topic": "orders.eu"}, {}):
        with pytest.raises(PreconditionFailed, match="this name belongs to"):
            async with reader(client, not ordered, **options) as opened:
                await anext(aiter(opened))


async def test_a_topic_may_have_a_name_that_resembles_a_pattern(client: Client) -> None:
    await client.publish("grade.+", "1")
    for name, topic in (("a", "grade.+"), ("b", "c++"), ("c", "c#.*")):
        await client.set_subscription(name, topic=topic)


async def test_a_deleted_subscription_stops_its_subscribers(client: Client) -> None:
    async with client.subscribe("mail", topic="orders.eu") as active:
        changes = aiter(active)
        await active.failed(await anext(changes), "no", final=True)
        held = await anext(changes)
        standby = asyncio.create_task(client.subscribe("mail").__aenter__())

        async def both_are_there() -> bool:
            return (await client.tasks.subscriptions())[0].consumers == 2

        await until(both_are_there)
        await client.tasks.delete_subscription("mail")
        with pytest.raises(NotFound, match="deleted"):
            await standby
        assert not await active.done(held)
        with pytest.raises(NotFound, match="deleted"):
            await anext(changes)
    assert (await client.get("kvstore/subscriptions/", prefix=True)).kvs == ()
    assert (
        await client.tasks.subscriptions() == (await client.tasks.find("kvstore/subscription/mail", "failed"))[0] == []
    )
    with pytest.raises(NotFound, match="no subscription named 'mail'"):
        await anext(client.dead_letters("mail"))


async def test_offset_stored_by_an_older_client_supports_list_seek_and_resume(client: Client) -> None:
    await client.put("kvstore/subscriptions/mail", "3 0")
    [one] = await client.tasks.subscriptions()
    assert (one.name, one.is_ordered, one.revision, one.key) == ("mail", True, 3, b"")
    with pytest.raises(PreconditionFailed, match="this name belongs to an ordered"):
        await client.consume("mail", topic="orders.eu").__aenter__()
    await client.set_subscription("mail", from_revision=5)
    async with client.subscribe("mail", topic="orders.eu", only_new=True) as opened:
        assert await take(opened, aiter(opened), 1) == [4]
    assert [one.waiting for one in await client.tasks.subscriptions()] == [1]
    await client.delete("kvstore/subscriptions/mail")  # older manuals describe this way to reset an offset
    async with client.subscribe("mail", topic="orders.eu", from_revision=3) as opened:
        assert await take(opened, aiter(opened), 1) == [2]


@pytest.mark.parametrize("name", ["team/mail", "m" * 200])
async def test_ordered_subscription_accepts_long_names_and_names_with_slashes(client: Client, name: str) -> None:
    async with client.subscribe(name, topic="orders.eu") as opened:
        assert await take(opened, aiter(opened), 1) == [1]
    assert [(one.name, one.revision) for one in await client.tasks.subscriptions()] == [(name, 2)]


async def test_ordered_subscriber_is_notified_of_a_gap_once(client: Client, member: RunningMember) -> None:
    await client.set_subscription("mail", topic="orders.eu", ordered=True, from_revision=3)
    await prune(client, member, 5)
    async with client.subscribe("mail") as opened:
        with pytest.raises(MessagesPruned):
            await anext(aiter(opened))
    async with client.subscribe("mail") as opened:
        assert await take(opened, aiter(opened), 2) == [4, 5]
