"""Topics, event streams and consumer groups."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvstore.client import Client, txn
from kvstore.client.consumer import Consumer
from kvstore.client.errors import InvalidRequest, Overloaded, PermissionDenied, PreconditionFailed
from kvstore.client.types import Message
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.store.state.mvcc.slices import Budget
from tests.kvstore.client import ticking_member

client = ticking_member.client  # a fixture


def by_place(message: Message) -> int:
    return message.change.revision


async def take(messages: Consumer, count: int) -> list[Message]:
    """Read and acknowledge `count` messages."""
    found: list[Message] = []
    async for message in messages:
        assert await messages.done(message)
        found.append(message)
        if len(found) == count:
            break
    return found


async def test_a_message_has_a_key_and_headers_and_is_published_once(client: Client) -> None:
    first = await client.publish("orders", "a cat", key="ann", headers={"trace": "7"}, id="order 7")
    again = await client.publish("orders", "a cat", key="ann", headers={"trace": "7"}, id="order 7")
    assert (again.repeated, again.revision) == (True, first.revision)
    with pytest.raises(PreconditionFailed):
        await client.publish("orders", "a dog", key="ann", expected=0)
    await client.publish("orders", "a dog", key="ann", expected=1)
    await client.txn(then=[txn.message("orders", b"\0{", key="bob"), txn.put("stock/cats", "0")])
    assert await client.topics() == ["orders"]
    async with client.consume("mail", topic="orders") as messages:
        found = await take(messages, 3)
    assert [(one.topic, one.key, one.value, one.headers) for one in sorted(found, key=by_place)] == [
        ("orders", b"ann", b"a cat", {"trace": "7"}),
        ("orders", b"ann", b"a dog", {}),
        ("orders", b"bob", b"\0{", {}),
    ]


async def test_messages_of_one_key_are_handled_in_order_by_one_consumer_at_a_time(client: Client) -> None:
    keys = ("ann", "bob", "eve", "")
    for number in range(48):
        await client.publish("orders", str(number), key=keys[number % 4])
    had: dict[bytes, list[int]] = {}
    reading: set[bytes] = set()
    rest = 48

    async def read() -> None:
        nonlocal rest
        async with client.consume("mail", topic="ord*", backoff=0.01, prefetch=3) as messages:

            async def handle(message: Message) -> None:
                nonlocal rest
                assert not message.key or message.key not in reading, "two readers have messages of a key"
                reading.add(message.key)
                await asyncio.sleep(0)
                reading.discard(message.key)
                number = int(message.value)
                if number % 5 == 0 and message.attempt == 1:
                    await messages.failed(message, "not today")
                    return
                had.setdefault(message.key, []).append(number)
                assert await messages.done(message)
                rest -= 1
                if not rest:
                    over.set()

            async with asyncio.TaskGroup() as group:
                ending = group.create_task(over.wait())
                reader = aiter(messages)
                while not over.is_set():
                    coming = asyncio.ensure_future(anext(reader))
                    await asyncio.wait([coming, ending], return_when=asyncio.FIRST_COMPLETED)
                    if over.is_set():
                        coming.cancel()
                    else:
                        group.create_task(handle(coming.result()))

    over = asyncio.Event()
    await asyncio.gather(*[read() for _ in range(3)])
    assert {key: sorted(numbers) for key, numbers in had.items()} == {
        key.encode(): list(range(at, 48, 4)) for at, key in enumerate(keys)
    }
    assert all(numbers == sorted(numbers) for key, numbers in had.items() if key)


async def test_message_is_dead_lettered_after_its_retries_and_can_be_redelivered(client: Client) -> None:
    await client.publish("orders", "bad", key="ann")
    await client.publish("orders", "good", key="ann")
    async with client.consume("mail", topic="orders", retries=1, backoff=0.001) as messages:
        reader = aiter(messages)
        for attempt in (1, 2):
            message = await anext(reader)
            assert (message.value, message.attempt) == (b"bad", attempt)
            await messages.failed(message, "no such address")
        message = await anext(reader)
        assert message.value == b"good", "the next one of the key has its turn"
        await messages.done(message)
        (parked,) = [one async for one in client.dead_letters("mail")]
        assert parked.message is not None
        assert (parked.error, parked.attempts, parked.message.value) == ("no such address", 2, b"bad")
        await client.tasks.retry(parked.id)
        message = await anext(reader)
        assert (message.value, message.attempt) == (b"bad", 1)
        await messages.failed(message, "still not", final=True)
        assert [one.dead_letters for one in await client.tasks.subscriptions()] == [1]
        assert await client.tasks.cancel(parked.id) == "cancelled"
        assert [one.dead_letters for one in await client.tasks.subscriptions()] == [0]


async def test_group_on_ordinary_keys_starts_at_the_requested_revision(client: Client) -> None:
    await client.put("config/a", "1")
    await client.put("config/a", "2")
    second = (await client.get("config/a")).kvs[0].mod_revision
    await client.delete("config/a")
    async with client.consume("new", "config/", prefix=True, only_new=True) as new:
        await client.put("config/b", "3")
        assert [one.value for one in await take(new, 1)] == [b"3"]
    async with client.consume("later", "config/", prefix=True, from_revision=second) as later:
        found = await take(later, 3)
    assert {(one.change.event.type, one.value) for one in found} == {("PUT", b"2"), ("DELETE", b""), ("PUT", b"3")}
    with pytest.raises(PreconditionFailed):
        await client.consume("new", "other/", prefix=True).__aenter__()
    with pytest.raises(InvalidRequest, match="which is the queue of a subscription"):
        await client.tasks.submit([Task(queue="kvstore/subscription/new")])
    with pytest.raises(InvalidRequest, match="no slash"):
        await client.consume("a/b", topic="orders").__aenter__()


@pytest.mark.filterwarnings("ignore:the message is already")
async def test_done_commits_its_writes_atomically_with_the_acknowledgement(client: Client) -> None:
    await client.publish("orders", "a cat")
    async with client.consume("stock", topic="orders") as messages:
        message = await anext(aiter(messages))
        assert not await messages.done(message, [txn.put("cats", "1")], [txn.version("cats").equals(7)])
        assert messages.has(message)
        assert await messages.done(message, [txn.put("cats", "1"), txn.message("sold", "a cat")])
        with pytest.raises(ValueError, match="already acknowledged"):
            await messages.done(message, [txn.put("cats", "2")])
    assert (await client.get("cats")).value == b"1"
    assert await client.topics() == ["orders", "sold"]


async def test_concurrent_done_calls_each_get_their_own_result(client: Client) -> None:
    for number in range(4):
        await client.publish("orders", str(number))
    async with client.consume("mail", topic="orders") as messages:
        reader = aiter(messages)
        first, second, third, fourth = [await anext(reader) for _ in range(4)]
        await messages.failed(fourth, "not today")
        there = [txn.version("a").greater(0)]
        ended = await asyncio.gather(
            messages.done(first, [txn.put("b", "1")]),
            messages.done(second, [txn.put("c", "1")], there),
            messages.done(third),
            messages.done(fourth),
        )
        assert ended == [True, False, True, False]
        assert [messages.has(one) for one in (first, second, third, fourth)] == [False, True, False, False]
    assert [one.key for one in (await client.get("b", "d")).kvs] == [b"b"]


async def test_closing_a_consumer_returns_its_unacknowledged_messages(client: Client) -> None:
    await client.publish("orders", "a cat")
    async with client.consume("mail", topic="orders") as first:
        late = await anext(aiter(first))
    async with client.consume("mail") as second:
        message = await anext(aiter(second))
        assert (message.value, message.attempt) == (b"a cat", 1)
        assert not await first.done(late, [txn.put("mails", "twice")])
        assert (first.has(late), second.has(message)) == (False, True)
        await second.done(message)
    await client.tasks.delete_subscription("mail")
    assert await client.tasks.subscriptions() == []


async def test_append_numbers_the_events_of_a_stream_consecutively(client: Client) -> None:
    assert await client.append("accounts/7", "opened", "100 in") == 2
    assert await client.append("accounts/7", "30 out", expected=2) == 3
    for wrong in (1, 2, 9):
        with pytest.raises(PreconditionFailed):
            await client.append("accounts/7", "70 out", expected=wrong)
    assert await client.append("accounts/7", "closed") == 4
    async with client.consume("ledger", "accounts/", prefix=True) as messages:
        assert [one.value for one in await take(messages, 4)] == [b"opened", b"100 in", b"30 out", b"closed"]


async def test_rejected_acks_are_retried_and_flushed_before_the_consumer_closes(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse_once(_: object) -> None:
        monkeypatch.undo()
        raise Overloaded("not now")

    for number in range(30):
        await client.publish("orders", str(number))
    monkeypatch.setattr(client.tasks, "complete_many", refuse_once)
    async with client.consume("mail", topic="orders") as messages:
        async for message in messages:
            await messages.ack(message)
            await messages.ack(replace(message, token=10**9))  # an ack with a stale token does not block the other acks
            if message.value == b"24":
                break
    (left,) = await client.tasks.subscriptions()
    assert left.waiting + left.delayed + left.running == 5


async def test_short_task_listing_is_a_consistent_snapshot(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the list could show an acknowledged message together with the next message of the same key."""
    for value in "12":
        await client.publish("orders", value, key="ann")
    async with client.consume("mail", topic="orders") as messages:
        coming = aiter(messages)
        first = await anext(coming)

        async def meanwhile(_: Budget) -> None:
            monkeypatch.undo()
            await messages.done(first)

        monkeypatch.setattr(Budget, "pause_if_spent", meanwhile)
        running, after = await client.tasks.find("kvstore/subscription/mail", "running")
        # Otherwise the next apply would call `meanwhile`, which waits for a later apply and so would deadlock.
        monkeypatch.undo()
        assert ([one.id for one in running], after) == ([first.task], "")


async def test_acknowledging_a_message_requires_permission_to_read_it() -> None:
    with Member() as member:
        async with Client(member.address) as anybody:
            for name in ("root", "eve"):
                await anybody.auth.user_add(name, "secret")
            await anybody.auth.user_grant_role("root", "root")
            await anybody.auth.enable()
        root, eve = [Client(member.address, user=name, password="secret") for name in ("root", "eve")]
        async with root, eve, root.consume("mail", topic="orders") as messages:
            await root.publish("orders", "x")
            message = await anext(reader := aiter(messages))
            for _ in range(2):  # first the general path, then the fast path, once the member knows that it has no peers
                with pytest.raises(PermissionDenied):
                    await eve.tasks.complete_many([(message.task, message.token)])
            await root.tasks.complete_many([(message.task, message.token)])
            assert await root.tasks.find() == ([], "")
            await reader.aclose()


async def test_headers_and_ids_that_are_not_text_are_refused(client: Client) -> None:
    wrong: Any
    for wrong in (0, 7, ["a"]):
        with pytest.raises(ValueError, match="the header 'count' must be a str"):
            await client.publish("orders", "a cat", headers={"count": wrong})
        with pytest.raises(ValueError, match="id must be a str"):
            await client.publish("orders", "a cat", id=wrong)
    assert await client.topics() == []


@pytest.mark.parametrize("wrong", [{"a": 1}, 5, None])
def test_error_names_the_message_field_with_the_wrong_type(wrong: object) -> None:
    with pytest.raises(InvalidRequest, match="value must be str or bytes"):
        txn.message("orders", wrong)
    with pytest.raises(InvalidRequest, match="key must be str or bytes"):
        txn.message("orders", "x", key=wrong)
    assert txn.message("orders", bytearray(b"x")) == txn.message("orders", "x")
