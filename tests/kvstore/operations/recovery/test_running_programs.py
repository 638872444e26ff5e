"""Programs that run through a restore commit nothing that builds on what it has lost."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import Client, txn
from kvstore.client.subscription import Subscription
from kvstore.client.topics.ordered.position import Position
from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.common.queues.offsets import lock_prefix
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, Worker, current
from kvstore.tasks.workflows import step
from tests.kvstore.operations.recovery.support import at_level_11, restore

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
                if await anext(changes) != saved:  # the old turn may last long enough to deliver the new message
                    assert await anext(changes) == saved
                new = await anext(changes)
                assert new.event.kv.value == b"new"

                assert not orders.has(lost)
                assert not await orders.done(lost, [txn.put("done/lost", "")])
                assert await orders.done(saved, [txn.put("done/saved", "")])
                assert await orders.done(new, [txn.put("done/new", "")])
                done = await client.get("done/", prefix=True)
                assert [kv.key for kv in done.kvs] == [b"done/new", b"done/saved"]
                await client.close()


def test_lost_change_stays_withdrawn_if_the_old_turn_has_delivered_a_newer_one() -> None:
    def change(revision: int) -> Any:
        return SimpleNamespace(event=SimpleNamespace(kv=SimpleNamespace(mod_revision=revision)), sub=0)

    old = Position(NO_OFFSET, earlier=None)
    old.delivered = (10**14, 0)
    position = Position(NO_OFFSET, old)
    for revision in (*range(2, 3000), 10**14):
        position.delivered = (revision, 0)
        position.note_repeat(committed=(min(revision - 1, 2000), 0))
    withdrawn = [revision for revision in (*range(2, 3002), 10**14) if position.is_withdrawn(change(revision))]
    assert withdrawn == [3000, 3001]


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


@pytest.mark.parametrize("level", [nullcontext, at_level_11])
async def test_run_repeats_the_steps_that_were_lost(tmp_path: Path, level: Any) -> None:
    """The backup has the attempt's token, but not the steps that the attempt has committed since."""
    reached = {name: asyncio.Event() for name in ("debit", "credit")}
    may_commit = {name: asyncio.Event() for name in reached}
    loop = asyncio.get_running_loop()

    def book(name: str) -> None:
        loop.call_soon_threadsafe(reached[name].set)
        asyncio.run_coroutine_threadsafe(may_commit[name].wait(), loop).result(PATIENCE)
        current().increment(name)

    with ExitStack() as stack:
        with level():
            old = stack.enter_context(Member())
        app = App(old.address)

        @app.workflow(name="transfer")
        async def transfer() -> None:
            await step(book, "debit")
            await step(book, "credit")

        async with asyncio.timeout(PATIENCE), Client(old.address) as client, app:
            working = asyncio.create_task(Worker(app, ttl=600).run())
            run = await app.submit(transfer)
            await reached["debit"].wait()
            await back_up(client, tmp_path)
            may_commit["debit"].set()
            await reached["credit"].wait()
            async with restored_in_place_of(old, tmp_path):
                may_commit["credit"].set()
                try:
                    await run.result()
                    assert [(await client.get(name)).value for name in reached] == [b"1", b"1"]
                finally:
                    working.cancel()
                    await asyncio.wait([working])


async def test_attempt_ends_once_although_other_workers_have_room(tmp_path: Path) -> None:
    with Member() as old:
        async with asyncio.timeout(PATIENCE), Client(old.address) as client, AsyncExitStack() as streams:
            await client.tasks.submit([Task(id="t", queue="q", name="n", retries=1)])
            for lease in (1, 2, 3):
                await client.lease_grant(600, lease)
                work = client.tasks.work(lease, ["q"], 1, reports_starts=True)
                stream = await streams.enter_async_context(aclosing(aiter(work)))
                await anext(stream)
            await back_up(client, tmp_path)
            await streams.aclose()
            async with restored_in_place_of(old, tmp_path):
                task = await client.tasks.get("t")
                assert (task.state, task.attempt) == ("waiting", 1)
