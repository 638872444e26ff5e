"""A reader of the history is warned of the changes that a restore has lost, or has left without times and users."""

import asyncio
import time
from contextlib import aclosing, nullcontext

import pytest

from kvstore.client import CaughtUp, Client
from kvstore.client.errors import RevisionError
from kvstore.embedded import Member
from tests.kvstore.operations.recovery.support import restore

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def warns(text):
    return pytest.warns(UserWarning, match=text) if text else nullcontext()


async def check_reads(client, warning, **start):
    with warns(warning):
        _ = [change async for change in client.history(**start)]
    with pytest.raises(RevisionError, match=warning) if warning else nullcontext():
        async with aclosing(client.follow(**start)) as items:
            while not isinstance(await anext(items), CaughtUp):
                pass


@pytest.mark.parametrize("kind", ["backup", "snapshot"])
async def test_readers_are_warned_after_a_restore(tmp_path, kind):
    began = time.time_ns()
    undated = "snapshot file" if kind == "snapshot" else ""
    with Member() as old:
        async with Client(old.address) as client:
            for value in "ab":  # revisions 2 and 3
                await client.publish("orders", value)
            (tmp_path / "file").write_bytes(b"".join([part.blob async for part in getattr(client, kind)()]))
    restored = await asyncio.to_thread(restore, tmp_path, tmp_path / "file", "--bump-revision=100", "--mark-compacted")
    with Member(restored.data_dir) as new:
        async with Client(new.address) as client:
            await check_reads(client, undated, from_time=began)
            await check_reads(client, "", from_time=time.time_ns() + 10**9)
            first_new = (await client.put("new", "")).header.revision
            for revision in (0, 2, 3, 4, first_new, first_new + 1):
                await check_reads(client, "", from_revision=revision)
            for revision in (5, first_new - 1):
                await check_reads(client, "restore has skipped", from_revision=revision)
            await check_reads(client, undated, user="ann")
            await check_reads(client, "", user="ann", from_time=began, from_revision=first_new)
            await check_reads(client, "", user="ann", from_time=time.time_ns())
            with pytest.raises(RevisionError, match=undated) if undated else nullcontext():
                await client.set_subscription("mail", topic="orders", from_time=began)
            assert len(await client.tasks.subscriptions()) == (0 if undated else 1)
            await client.set_subscription("mail", topic="orders", from_time=time.time_ns())


@pytest.mark.parametrize("kind", ["backup", "snapshot"])
async def test_kept_prefix_outlasts_a_restore_and_pruning_but_can_be_erased(tmp_path, kind):
    async def prune(client):
        await client.put("other", "")
        revision = (await client.put("other", "")).header.revision
        await client.compact(revision)
        async with asyncio.timeout(60):
            while (await client.history_retention()).whole_revision < revision:
                await asyncio.sleep(0.02)
        await client.compact((await client.put("other", "")).header.revision, physical=True)

    with Member() as old:
        async with Client(old.address) as client:
            await client.keep_history("account")
            await client.set_history_retention(0)
            for value in "ab":
                offset = (await client.put("account", value)).header.revision
            await prune(client)
            last = (await client.get("account")).header.revision
            (tmp_path / "file").write_bytes(b"".join([part.blob async for part in getattr(client, kind)()]))
    restored = await asyncio.to_thread(restore, tmp_path, tmp_path / "file", "--bump-revision=100", "--mark-compacted")
    with Member(restored.data_dir) as new:
        async with Client(new.address) as client:
            await prune(client)
            assert [change.event.kv.value async for change in client.history("account")] == [b"a", b"b"]
            for revision in (0, offset + 1, last + 1):
                await check_reads(client, "", key="account", from_revision=revision)
            await check_reads(client, "restore has skipped", key="account", from_revision=last + 2)
            with pytest.raises(RevisionError, match="restore has skipped"):
                await client.set_subscription("mail", "account", from_revision=50)
            assert not await client.tasks.subscriptions()
            await client.set_subscription("mail", "account", from_revision=last + 1)

            await client.erase_history("account")
            async with asyncio.timeout(60):
                while [change.event.kv.value async for change in client.history("account")] != [b"", b"b"]:
                    await asyncio.sleep(0.02)
