"""A call that comes after an acknowledgement, even one that has not been sent yet, raises if it can have no effect."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from kvstore.client import Client, SyncClient, errors, txn
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.queues.services.topics import both_kinds
from tests.kvstore.store.services.member import RunningMember


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("method", ["ack", "done"])
async def test_failure_reported_after_an_ack_raises(tmp_path: Path, is_ordered: bool, method: str) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.publish("orders", "a cat")
        if is_ordered:
            async with client.subscribe("mail", topic="orders") as changes:
                change = await anext(aiter(changes))
                await getattr(changes, method)(change)
                with pytest.raises(ValueError, match="already acknowledged"):
                    await changes.failed(change, "too late", final=True)
        else:
            async with client.consume("mail", topic="orders") as messages:
                message = await anext(aiter(messages))
                await getattr(messages, method)(message)
                with pytest.raises(ValueError, match="already acknowledged"):
                    await messages.failed(message, "too late", final=True)
        [mail] = await client.tasks.subscriptions()
        assert (mail.waiting, mail.running, mail.dead_letters) == (0, 0, 0)


@both_kinds
async def test_second_done_with_other_writes_raises_in_the_blocking_client(tmp_path: Path, kind: str) -> None:
    def handle(url: str) -> None:
        with SyncClient(url) as client:
            client.publish("orders", "a cat")
            with getattr(client, kind)("mail", topic="orders") as messages:
                message = next(iter(messages))
                assert messages.done(message, [txn.put("a")])
                with pytest.raises(ValueError, match="already acknowledged"):
                    messages.done(message, [txn.put("b")])

    async with RunningMember(tmp_path / "state") as member:
        await asyncio.to_thread(handle, member.url)


@both_kinds
async def test_other_writes_are_not_dropped_after_a_cancelled_done_has_committed(tmp_path: Path, kind: str) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        owner, name = (type(client.tasks), "complete") if kind == "consume" else (Client, "txn")
        send = getattr(owner, name)

        async def commit_and_cancel(*arguments, **options):
            await send(*arguments, **options)
            raise asyncio.CancelledError

        await client.publish("orders", "a cat")
        async with getattr(client, kind)("mail", topic="orders") as messages:
            message = await anext(aiter(messages))
            with mock.patch.object(owner, name, commit_and_cancel), pytest.raises(asyncio.CancelledError):
                await messages.done(message, [txn.put("a")])
            with pytest.raises(ValueError, match="already acknowledged"):
                await messages.done(message, [txn.put("b")])
            assert await messages.done(message, [txn.put("a")])
        assert ((await client.get("a")).kvs[0].version, (await client.get("b")).count) == (1, 0)


@both_kinds
async def test_done_may_have_other_writes_after_it_has_failed(tmp_path: Path, kind: str) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.publish("orders", "a cat")
        async with getattr(client, kind)("mail", topic="orders") as messages:
            message = await anext(aiter(messages))
            assert not await messages.done(message, [txn.put("a")], [txn.version("no").greater(0)])
            with pytest.raises(errors.DuplicateKey):
                await messages.done(message, [txn.put("b"), txn.put("b")])
            assert await messages.done(message, [txn.put("c")])


async def test_second_done_of_a_retried_dead_letter_raises(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.publish("orders", "a cat")
        async with client.subscribe("mail", topic="orders") as subscription:
            changes = aiter(subscription)
            await subscription.failed(await anext(changes), "no", final=True)
            [letter] = [letter async for letter in client.dead_letters("mail")]
            await client.tasks.retry(letter.id)
            change = await anext(changes)
            for _ in range(2):
                assert await subscription.done(change, [txn.put("a")])
            with pytest.raises(ValueError, match="already acknowledged"):
                await subscription.done(change, [txn.put("b")])


@both_kinds
async def test_done_can_be_repeated_with_a_task_that_had_no_id(tmp_path: Path, kind: str) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.publish("orders", "a cat")
        async with getattr(client, kind)("mail", topic="orders") as messages:
            message = await anext(aiter(messages))
            task = Task(queue="letters")
            for _ in range(2):
                assert await messages.done(message, tasks=[task])
