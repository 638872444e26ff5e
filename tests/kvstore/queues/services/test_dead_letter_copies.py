"""A dead letter stays with its message, and holds back no history."""

import os

import pytest

from kvstore.client import Client, errors
from kvstore.pb.history_pb2 import Erasure
from kvstore.pb.tasks_pb2 import MessageCopy, TaskCommand, TasksCopy
from kvstore.queues.space.dead_letters import delete_erased_copies
from kvstore.queues.state.tasks.tables.message_copies import read_copy
from kvstore.store.state.command import Op
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import both_kinds, gaps, prune, publish, read
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.live import Live
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture

VALUE = b"7".zfill(4200)  # more than one row holds
KEY = b"kvstore/topics/orders/ann"


async def dead_letter(client, kind="consume", value=VALUE):
    """Dead-letter a message, and process a later one with its key."""
    await client.publish("orders", value, key="ann")
    async with getattr(client, kind)("mail", topic="orders") as messages:
        await messages.failed(await anext(aiter(messages)), "poison", final=True)
    await publish(client, range(1))
    assert await read(client, kind, 1) == [0]
    [letter] = [letter async for letter in client.dead_letters("mail")]
    return letter


@both_kinds
@pytest.mark.parametrize("end", ["done", "ack"])
async def test_a_dead_letter_can_be_read_and_retried_after_its_history_is_pruned(member, client, kind, end):
    letter = await dead_letter(client, kind)
    assert await prune(member, client) == member.server.store.first_revision
    assert [one async for one in client.dead_letters("mail")] == [letter]
    assert_index_matches(member.server.store)

    await client.tasks.retry(letter.id)
    await prune(member, client)
    async with getattr(client, kind)("mail", topic="orders") as messages:
        message = await anext(aiter(messages))
        assert getattr(message, "change", message) == letter.message.change
        await getattr(messages, end)(message)
    assert gaps(member) == 0
    await until(lambda: not member.server.tasks.ledger.running)
    member.server.clock += 61
    await until(lambda: read_copy(member.server.store, letter.id) is None)
    assert_index_matches(member.server.store)


@pytest.mark.parametrize("is_retried", [False, True])
async def test_deleting_the_subscription_deletes_the_copies(member, client, is_retried):
    letter = await dead_letter(client)
    await prune(member, client)
    if is_retried:
        await client.tasks.retry(letter.id)
    await client.tasks.delete_subscription("mail")
    assert read_copy(member.server.store, letter.id) is None
    assert_index_matches(member.server.store)


async def test_messages_that_were_read_after_a_delayed_one_do_not_count_as_unread(member, client):
    await client.set_unread_retention(5000)
    for value in ("7", "8"):
        await client.publish("orders", value)
    async with client.consume("mail", topic="orders") as messages:
        delayed = await anext(aiter(messages))
        await messages.failed(delayed, "tomorrow", delay=86_400)
    for number in range(8):
        await client.publish("orders", str(number).zfill(1000))
    await read(client, "consume", 9)

    assert await prune(member, client) == member.server.store.first_revision
    await publish(client, range(1))
    assert await read(client, "consume", 1) == [0]
    member.server.clock += 86_401
    assert await read(client, "consume", 1) == [7]
    assert gaps(member) == 0
    member.server.clock += 61
    await until(lambda: read_copy(member.server.store, delayed.task) is None)
    assert_index_matches(member.server.store)


async def test_without_room_for_a_copy_the_dead_letter_holds_its_message(tmp_path):
    async with RunningMember(tmp_path, quota_backend_bytes=1_000_000) as member, Client(member.url) as client:
        await client.set_history_retention(0)
        letter = await dead_letter(client, value=bytes(200_000))
        await client.put("filler", bytes(780_000))
        await prune(member, client)
        assert read_copy(member.server.store, letter.id) is None
        assert [one async for one in client.dead_letters("mail")] == [letter]


@pytest.mark.slow
async def test_an_erased_message_is_in_no_file_although_its_dead_letter_had_a_copy(tmp_path):
    value = os.urandom(100).hex().encode()
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=60) as client:
        server = live.running[0].server
        await client.set_history_retention(0)
        letter = await dead_letter(client, value=value)
        await client.compact((await client.put("other", "")).header.revision)
        await until(lambda: read_copy(server.store, letter.id))
        await client.erase_history(KEY)
        await until(lambda: server.eraser.finished)
        assert [one.message async for one in client.dead_letters("mail")] == [None]
    assert not [file for file in tmp_path.rglob("*") if file.is_file() and value[50:150] in file.read_bytes()]


async def test_an_erasure_deletes_the_copies_that_it_covers_and_admits_no_late_one(member, client):
    letter = await dead_letter(client)
    await prune(member, client)
    store = member.server.store
    change = read_copy(store, letter.id)
    await delete_erased_copies(member.server.replica, Erasure(key=b"other", revision=store.current_revision))
    assert read_copy(store, letter.id) == change
    await delete_erased_copies(member.server.replica, Erasure(key=KEY, revision=store.current_revision))
    late = TasksCopy(copies=[MessageCopy(id=letter.id, change=change.SerializeToString())], erasures=store.erasures + 1)
    await member.server.replica.propose_one(Op.TASK, TaskCommand(copy=late).SerializeToString())
    assert [one.message async for one in client.dead_letters("mail")] == [None]
    with pytest.raises(errors.PreconditionFailed, match="pruned or erased"):
        await client.tasks.retry(letter.id)
