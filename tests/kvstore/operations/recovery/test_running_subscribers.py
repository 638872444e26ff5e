"""A subscriber's lease survives a restore, but its offset goes back to that of the backup."""

import asyncio

import pytest

from kvstore.client import Client, txn
from kvstore.embedded import Member
from tests.kvstore.operations.recovery.support import restore

BUMP = ("--bump-revision=1000000", "--mark-compacted")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "is_idle", "saved"),
    [
        ("backup", (), True, 1),
        pytest.param("snapshot", BUMP, True, 0, marks=pytest.mark.long),
        ("backup", BUMP, False, 0),
        ("backup", (), False, 3),  # the restored offset is the subscriber's own
        ("snapshot", (), False, 1),
    ],
)
async def test_a_subscriber_continues_at_the_restored_offset(tmp_path, kind, options, is_idle, saved):
    """`saved` is the number of messages that are acknowledged before the backup is taken."""

    async def done(change):
        return await orders.done(change, [txn.put(b"done/" + change.event.kv.value, "")])

    async def handle(count):
        for _ in range(count):
            assert await done(await asyncio.wait_for(anext(changes), 20))

    with Member() as old:
        async with Client(old.address) as client, client.subscribe("mail", topic="orders", ttl=600) as orders:
            changes = aiter(orders)
            for value in "abc":
                await client.publish("orders", value)
            await handle(saved)
            (tmp_path / "file").write_bytes(b"".join([part.blob async for part in getattr(client, kind)()]))
            await handle(3 - saved)
            await client.publish("orders", "lost")
            lost = await anext(changes)
            if is_idle:
                assert await done(lost)
            await asyncio.to_thread(old.stop)
            restored = await asyncio.to_thread(restore, tmp_path, tmp_path / "file", *options)
            with Member(restored.data_dir, int(old.address.rpartition(":")[2])):
                assert is_idle or not await done(lost)
                await handle(3 - saved)
                await client.publish("orders", "new")
                await handle(1)
                found = (await client.get("done/", prefix=True, sort_by="create", order="ascend")).kvs
                assert [(kv.key[5:], kv.version) for kv in found] == [(b"a", 1), (b"b", 1), (b"c", 1), (b"new", 1)]
                await client.close()
