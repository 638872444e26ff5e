"""Tests erasure in a cluster of real members: no copy of the values remains, and everything else keeps working."""

import asyncio
import secrets
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client, errors, txn
from kvstore.common import headroom
from kvstore.operations.erasure import eraser as erasure
from kvstore.operations.erasure import leftovers, local_erasure
from tests.kvstore.operations.erasing_support import SECRET, files_with, finished, rows_with
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "CATCH_UP_SECONDS", 0.2)
    monkeypatch.setattr(local_erasure, "RETRY_SECONDS", 0.02)


async def leak(client: Client, members: list[LiveMember]) -> None:
    """Write the secret into small and large values, txn compares, table and blob files, memtables and spare log
    segments.
    """
    await client.put("other", "first")
    for key, padding in (("s/small", 0), ("s/large", 9000), ("s/small", 100), ("s/large", 5000)):
        await client.put(key, SECRET + secrets.token_bytes(padding), prev_kv=True)
        await client.put("other", secrets.token_bytes(6000))  # keeps the blob file in use
        await client.txn([txn.value(key).equals(SECRET)], [], [txn.put("failed", "x")])
        for member in members:
            await member.server.replica.linearizable()
            await member.server.node.compact(await member.server.store.flush())
    await client.put("s/small", SECRET)
    await client.put("s/large", "harmless")
    await client.delete("s/small")


@pytest.mark.slow
async def test_erased_value_is_in_no_file_or_response_and_other_data_is_intact(tmp_path: Path) -> None:
    async with Live(tmp_path, 3, log_segment_bytes=16 << 10) as live, Client(live.running[0].url) as client:
        leader = await live.leader(healthy=False)
        async with client.watch("s/", prefix=True):  # so that the member caches the events
            await leak(client, live.running)
            for member in live.running:
                kinds = {Path(name).suffix for name in files_with(member.config.data_dir, SECRET)}
                assert kinds >= {".log", ".sst", ".blob"}
            async with client.watch("s/", prefix=True, start_revision=1, prev_kv=True) as watch:
                assert SECRET in (await anext(aiter(watch))).events[0].kv.value

            plan = await client.erase_history("s/", prefix=True, dry_run=True)
            assert (plan.values, plan.first_keys, plan.first_kept) == (5, (b"s/large", b"s/small"), (b"s/large",))
            assert (await client.erasures()).erasures == ()
            comparing = asyncio.create_task(leader.server.corruption.periodic.compare())
            record = (await client.erase_history("s/", prefix=True)).erasure
            report = await leader.server.corruption.comparison.part(b"", members=[one.id for one in live.running])
            assert (report.wrong, report.errors) == ({}, {})
            await comparing
            await finished(live.running)

            async with client.watch("s/", prefix=True, start_revision=1, prev_kv=True) as watch:
                events = (await anext(aiter(watch))).events
        assert [event.kv.erased for event in events] == [True] * 5 + [False] * 2
        assert SECRET.decode() not in repr(events)
        assert [change.event.kv for change in [one async for one in client.history("s/", prefix=True)]] == [
            event.kv for event in events
        ]
        assert (await client.get("s/large")).value == b"harmless"
        assert (await client.get("other", revision=2)).value == b"first"
        assert leader.server.alarms.active == []
        assert len({(await client.hash_kv(one.url)).hash for one in live.running}) == 1
        assert len({await client.history_digest(one.url, 1, record.revision) for one in live.running}) == 1
        found = await client.erasures()
        assert (found.erasures, found.pending(1)) == ((record,), ())
        assert (await client.erase_history("s/", prefix=True, dry_run=True)).values == 0


@pytest.mark.slow
@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_member_that_was_down_performs_the_erasure_when_it_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_snapshot: bool
) -> None:
    async with Live(tmp_path, 3, initial_corrupt_check=True) as live:
        down = await live.follower()
        leader = await live.leader()
        async with Client(leader.url) as client:
            await leak(client, live.running)
            await down.server.replica.linearizable()
            await down.stop()
            monkeypatch.setattr(leftovers, "CATCH_UP_SECONDS", 0 if by_snapshot else 60)
            await client.erase_history("s/", prefix=True)
            if by_snapshot:
                await finished(live.running)
                [pending] = (await client.erasures()).pending(1)
                assert (pending.name, pending.problem[:11]) == (down.config.name, "unreachable")
            assert files_with(down.config.data_dir, SECRET)
            await down.start()  # the member's hash predates the erasure, which must not count as corruption
            await finished(live.running)
            assert bool(down.member.folders.installed_index) == by_snapshot


async def test_erasure_waits_for_disk_space_open_reads_and_frozen_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        [member] = live.running
        server = member.server

        async def reports(text: str) -> bool:
            return any(text in one.problem + one.activity for one in (await client.erasures()).pending(1))

        await leak(client, [member])
        frozen = await server.replica.snapshots.take()
        view = server.store.view()
        with monkeypatch.context() as patch:
            patch.setattr(headroom, "free_disk_bytes", lambda _: 1000)
            with pytest.raises(errors.ClientError, match=r"not enough disk space to erase history.*on member m1"):
                await client.erase_history("s/", prefix=True)
            # Simulates a disk that fills up after the check
            patch.setattr(erasure.Eraser, "check_room", lambda *_: asyncio.sleep(0))
            await client.erase_history("s/", prefix=True)
            await until(lambda: reports("not enough disk space"))
            assert rows_with(server.store.engine, SECRET) == []
        await until(lambda: reports("waiting for a snapshot, backup or read that uses 0"))
        view.close()
        await until(lambda: reports("uses snapshot-1"))
        frozen.close()
        await finished([member])

        await member.stop()
        await member.start()
        assert member.server.eraser.finished == 1, "a restart does not repeat the work"


async def test_an_erased_message_is_not_delivered(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        await client.publish("mail", SECRET, key="ann", headers={"token": SECRET.decode()})
        await client.publish("mail", "second", key="bob")
        await client.delete("kvstore/topics/mail/ann")
        await client.erase_history("kvstore/topics/mail/", prefix=True)
        await finished(live.running)
        async with client.consume("group", topic="mail") as messages:
            assert (await anext(aiter(messages))).value == b"second"
        async with client.subscribe("ordered", "kvstore/topics/mail/", prefix=True) as changes:
            with capture_logs() as logs:
                assert (await anext(aiter(changes))).event.kv.value == b"second"
        assert [one["subscription"] for one in logs if "were erased" in one["event"]] == ["ordered"]


async def test_invalid_requests_erase_nothing(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        for wrong in ({"key": "b", "range_end": "a"}, {"key": "k" * 4097}, {"key": "k", "revision": -1}):
            with pytest.raises(errors.InvalidRequest):
                await client.erase_history(**wrong)
        with pytest.raises(errors.ClientError, match="future revision"):
            await client.erase_history("k", revision=99)
        with pytest.raises(ValueError, match="must not be empty"):
            await client.erase_history("", prefix=True)
        assert (await client.erasures()).erasures == ()


@pytest.mark.filterwarnings("error::UserWarning")
async def test_an_erasure_that_finds_only_a_current_value_warns(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        for key in ("replaced", "replaced", "current"):
            await client.put(key, SECRET)
        await client.erase_history("replaced")
        await client.erase_history("current", dry_run=True)
        with pytest.warns(UserWarning, match="delete their keys first"):
            await client.erase_history("current")
