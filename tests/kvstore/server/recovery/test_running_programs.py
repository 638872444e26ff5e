"""Programs that run through a restore commit nothing that builds on what it has lost."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from kvstore.client import Client, txn
from kvstore.client.subscription import Subscription
from kvstore.common.offsets import lock_prefix
from kvstore.embedded import Member
from tests.kvstore.server.recovery.support import restore

PATIENCE = 60


def subscribe(client: Client) -> Subscription:
    return client.subscribe("mail", topic="orders", ttl=600)


async def back_up(client: Client, folder: Path) -> None:
    (folder / "file").write_bytes(b"".join([part.blob async for part in client.backup()]))


@asynccontextmanager
async def restored_in_place_of(old: Member, folder: Path) -> AsyncIterator[None]:
    restored = await asyncio.to_thread(restore, folder, folder / "file")
    await asyncio.to_thread(old.stop)
    member = Member(restored.data_dir, int(old.address.rpartition(":")[2]))
    await asyncio.to_thread(member.start)
    try:
        yield
    finally:
        await asyncio.to_thread(member.stop)


async def test_lost_message_cannot_be_committed_after_newer_ones_were_delivered(tmp_path: Path) -> None:
    """A program that collects messages before it commits them holds the lost one in its next turn."""
    with Member() as old:
        async with asyncio.timeout(PATIENCE), Client(old.address) as client, subscribe(client) as orders:
            changes = aiter(orders)
            await client.publish("orders", "saved")
            await back_up(client, tmp_path)
            await client.publish("orders", "lost")
            saved, lost = await anext(changes), await anext(changes)
            async with restored_in_place_of(old, tmp_path):
                await client.publish("orders", "new")
                again, new = await anext(changes), await anext(changes)
                assert (again.event.kv.value, new.event.kv.value) == (b"saved", b"new")

                assert not orders.has(lost)
                assert not await orders.done(lost, [txn.put("done/lost", "")])
                assert await orders.done(saved, [txn.put("done/saved", "")])
                assert await orders.done(new, [txn.put("done/new", "")])
                done = await client.get("done/", prefix=True)
                assert [kv.key for kv in done.kvs] == [b"done/new", b"done/saved"]
                await client.close()


async def test_standby_subscriber_goes_on_waiting(tmp_path: Path) -> None:
    async def stand_by() -> bytes:
        async with Client(old.address) as standby, subscribe(standby) as orders:
            return (await anext(aiter(orders))).event.kv.value

    with Member() as old:
        async with asyncio.timeout(PATIENCE), Client(old.address) as client, subscribe(client):
            await client.publish("orders", "saved")
            waiting = asyncio.create_task(stand_by())
            while len((await client.get(lock_prefix("mail"), prefix=True)).kvs) < 2:
                await asyncio.sleep(0.01)
            await back_up(client, tmp_path)
            async with restored_in_place_of(old, tmp_path):
                assert await waiting == b"saved"
                await client.close()
