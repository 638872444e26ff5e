"""Tests real members with wrong wall clocks, and the correction of a cluster time that is ahead or behind."""

import asyncio
import subprocess
import sys
import time
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.operations.scheduled_jobs.backup_job import BackupJob
from kvstore.pb.command_pb2 import TimeCorrection
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskSchedule
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.schedules import read_schedule
from kvstore.store.clocks import wall_clocks
from kvstore.store.membership.leader_calls import CLOCK
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.records import newest_at, time_of
from kvstore.store.state.mvcc.history.time_corrections import date_of, read_offset
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until

SECOND = 10**9
HOUR = 3600 * SECOND
DAY = 24 * HOUR
FAR = 400 * DAY
CALM = {"heartbeat_interval": 100, "election_timeout": 1500}  # so that a busy machine causes no elections


async def lead(live: Live, member: LiveMember) -> None:
    async with asyncio.timeout(30):
        while (leader := await live.leader(healthy=False)) is not member:
            await leader.server.node.transfer_leadership(member.id)


async def hours_ahead(member: LiveMember) -> int:
    """Put a key, and return how many hours the timestamp of that change is ahead of the true time."""
    async with Client(member.url) as client, asyncio.timeout(30):
        while True:
            try:
                await client.put("key", "value")
                break
            except ClientError:  # the put may fail during an election
                await asyncio.sleep(0.01)
    store = member.server.store
    return round((time_of(store, store.current_revision) - time.time_ns()) / HOUR)


async def restart(live: Live, skews: dict[str, int]) -> None:
    """Stop all members, then start the members named in `skews` with those clock skews."""
    await published(live)
    await asyncio.gather(*[member.stop() for member in live.running])
    for name, skew in skews.items():
        live.members[name].skew_ns = skew
    await asyncio.gather(*[live.members[name].start() for name in skews])
    await published(live)


async def published(live: Live) -> None:
    await until(lambda: all(member.server.replica.published.is_set() for member in live.running), "all have published")


@pytest.mark.slow
@pytest.mark.parametrize("skew", [FAR, -FAR])
async def test_leader_with_a_wrong_clock_does_not_move_cluster_time(tmp_path: Path, skew: int) -> None:
    live = Live(tmp_path, 3, **CALM)
    live.skews_ns = {"m3": skew}
    with capture_logs() as logged:
        async with live:
            await published(live)
            wrong = live.members["m3"]
            await lead(live, wrong)
            assert await hours_ahead(wrong) == 0
            await until(lambda: any(line.get("ahead_seconds") for line in logged), "the skew is logged")
            async with Client(wrong.url) as client:
                found = await client.cluster_time()
                assert await client.correct_time() == 0
            days = {one.member.name: round(one.skew / 86_400) for one in found.clocks if one.skew is not None}
            assert days == {"m1": 0, "m2": 0, "m3": skew // DAY}

            await live.members["m1"].stop()
            await lead(live, live.members["m2"])
            await lead(live, wrong)
            assert await hours_ahead(wrong) == 0
            assert abs(wrong.server.replica.agreed_time() - time.time_ns()) < HOUR
    assert {line["member"] for line in logged if line.get("ahead_seconds")} == {"m3"}


@pytest.mark.slow
@pytest.mark.parametrize("skews", [(0, 0, FAR), (0, FAR), (0, -FAR)], ids=str)
async def test_first_entries_after_hours_of_downtime_have_the_right_time(
    tmp_path: Path, skews: tuple[int, ...]
) -> None:
    live = Live(tmp_path, 3)
    live.skews_ns = dict.fromkeys(("m1", "m2", "m3"), -8 * HOUR)
    async with live:
        await restart(live, {f"m{number}": skew for number, skew in enumerate(skews, 1)})
        assert abs(live.members["m1"].server.store.last_entry_time - time.time_ns()) < HOUR


async def test_leader_with_a_wrong_clock_keeps_cluster_time_if_peers_do_not_report_their_clocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Live(tmp_path, 3, **CALM) as live:
        await published(live)
        monkeypatch.setattr(wall_clocks, "READING_LIFETIME_NS", 0)
        for member in live.running:
            del member.server.leader_calls.methods[CLOCK]
        wrong = await live.follower()
        await until(lambda: len(wrong.server.clocks.skews()) == 1, "the readings have expired")
        wrong.skew_ns = FAR
        await lead(live, wrong)
        assert await hours_ahead(wrong) == 0
        async with Client(wrong.url) as client:
            with pytest.raises(ClientError, match="no majority"):
                await client.correct_time()


@pytest.mark.slow
async def test_cluster_time_that_has_run_ahead_can_be_corrected(tmp_path: Path) -> None:
    def from_now(time_ms: int) -> int:
        return round((time_ms * 10**6 - time.time_ns()) / HOUR)

    async with Live(tmp_path, 3, **CALM) as live:
        member = live.members["m1"]
        assert await hours_ahead(member) == 0
        early = member.server.store.current_revision
        await restart(live, dict.fromkeys(live.members, FAR + 5 * HOUR))
        await restart(live, dict.fromkeys(live.members, 0))
        assert await hours_ahead(member) == FAR // HOUR + 5
        async with Client(member.url) as client:
            await client.tasks.submit([Task(id="delayed", delay_ms=10 * 3_600_000)])
            await client.tasks.set_schedule("yearly", Task(), cron="0 3 1 1 *")
            await client.tasks.set_schedule("hourly", Task(), every=3600)
            assert round((await client.cluster_time()).ahead / 86_400) == 400

            assert round(await client.correct_time() / 86_400) == 400
            store = member.server.store
            corrected = store.current_revision
            assert await hours_ahead(member) == 0
            dates = [time_of(store, revision) for revision in range(early, store.current_revision + 1)]
            assert dates == sorted(dates)
            assert newest_at(store, dates[0]) == early
            assert newest_at(store, dates[-1] - 1) == corrected

            await client.tasks.submit([Task(id="dated", start_time_ms=(time.time_ns() + 20 * HOUR) // 10**6)])
            waiting = {task.id: from_now(task.time_ms) for task in (await client.tasks.find(prefix="d"))[0]}
            assert waiting == {"delayed": 10, "dated": 20}
            today = datetime.now(UTC)
            new_years = [datetime(today.year + years, 1, 1, 3, tzinfo=UTC) for years in (0, 1)]
            wanted = min(one for one in new_years if one > today).timestamp() * 1000
            async with asyncio.timeout(30):
                while (schedules := await client.tasks.schedules())[1].next_ms != wanted:
                    await asyncio.sleep(0.05)
            assert from_now(schedules[0].next_ms) == 1
        await restart(live, dict.fromkeys(live.members, 2 * HOUR))
        assert await hours_ahead(member) == 2


async def wake_after_a_night(live: Live) -> LiveMember:
    """Set all wall clocks forward by eight hours, and return a follower."""
    await published(live)
    for member in live.running:
        member.server.clocks._entry_clock._agreed_term = sys.maxsize  # or an election would correct the time
        member.skew_ns += 8 * HOUR
    await until(lambda: all(member.server.replica.agreed_time() > time.time_ns() + 7 * HOUR for member in live.running))
    return await live.follower()


async def test_cluster_reports_that_its_time_is_behind_until_it_is_corrected(tmp_path: Path) -> None:
    with capture_logs() as logged:
        async with Live(tmp_path, 3) as live:
            follower = await wake_after_a_night(live)
            async with Client(follower.url, timeout=30) as client:
                await client.put("expires", "value", ttl=3600)
                await client.put("stays", "value", ttl=9 * 3600)
                await client.tasks.submit([Task(id="dated", start_time_ms=(time.time_ns() + 7 * HOUR) // 10**6)])
                assert round((await client.cluster_time()).ahead / 3600) == -8
                await until(lambda: any("is behind the clocks" in line["event"] for line in logged), "it is logged")
                [delayed], _ = await client.tasks.find(prefix="dated")

                assert round(await client.correct_time() / 3600) == -8

                async def is_due() -> bool:
                    [task], _ = await client.tasks.find(prefix="dated")
                    return task.state != delayed.state

                await until(is_due)
                await client.put("key", "value")  # the client's idempotency keys still have the old time
                assert not (await client.get("expires")).kvs
                assert (await client.get("stays")).kvs
            assert await hours_ahead(follower) == 8


async def test_idle_followers_learn_that_the_time_was_set_forward(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        follower = await wake_after_a_night(live)
        async with Client(follower.url, timeout=30) as client:
            await client.correct_time()
        await until(
            lambda: all(member.server.replica.log_time() > time.time_ns() + 7 * HOUR for member in live.running)
        )


@pytest.mark.parametrize("size", [1, 3])
async def test_time_follows_a_single_clock_forward_at_once(tmp_path: Path, size: int) -> None:
    async with Live(tmp_path, size, single_clock=True) as live:
        await published(live)
        for member in live.running:
            member.skew_ns = 8 * HOUR
        for member in live.running:
            clocks = member.server.clocks
            times = (clocks.stamp(), clocks.expiry_time(), clocks.agreed_time())
            assert [round((at - time.time_ns()) / HOUR) for at in times] == [8, 8, 8]
        assert await hours_ahead(member) == 8


async def test_time_follows_a_single_clock_after_it_was_set_back(tmp_path: Path) -> None:
    async with Live(tmp_path, 1, single_clock=True) as live:
        member = live.members["m1"]
        member.skew_ns = DAY
        assert await hours_ahead(member) == 24
        member.skew_ns = 0
        async with Client(member.url, timeout=30) as client:
            assert round(await client.correct_time() / 3600) == 24
        assert await hours_ahead(member) == 0
        member.skew_ns = 8 * HOUR
        assert await hours_ahead(member) == 8


async def test_schedules_that_an_earlier_version_has_left_stuck_fire_again(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        member = live.members["m1"]
        async with Client(member.url) as client:
            await client.tasks.submit([Task()])
        stuck = {"past": 1000, "none": 0, "far": (time.time_ns() + FAR) // 10**6}
        for name, next_ms in stuck.items():
            schedule = TaskSchedule(name=name, every_ms=1000, next_ms=next_ms, task=Task(queue="default"))
            command = TaskCommand(set_schedule={"schedule": schedule})
            await member.server.replica.propose_one(Op.TASK, command.SerializeToString())
        await restart(live, {"m1": 0})
        rows = TaskRows(member.server.store)
        await until(lambda: all((read_schedule(rows, name) or schedule).last_id for name in stuck), "all have fired")


def test_timestamps_never_decrease_with_revisions_across_time_corrections() -> None:
    corrections = [TimeCorrection(revision=3, time=500, offset=500), TimeCorrection(revision=5, time=30, offset=1000)]
    log_times = {2: 10, 3: 990, 4: 1010, 5: 1020, 6: 1040}
    assert [date_of(corrections, revision, at) for revision, at in log_times.items()] == [10, 30, 30, 30, 40]


@pytest.mark.slow
async def test_time_correction_survives_backup_and_restore(tmp_path: Path) -> None:
    async with Live(tmp_path, 1, backup_dir=tmp_path) as live:
        member = live.members["m1"]
        await restart(live, {"m1": FAR})
        await restart(live, {"m1": 0})
        async with Client(member.url) as client:
            await client.correct_time()
        offset = read_offset(member.server.store)
        made = await BackupJob(member.server.replica, member.server.backups, member.server.shipper).run()
        url = member.config.initial_advertise_peer_urls[0]
        await member.stop()
        command = [
            sys.executable,
            "-m",
            "kvstore",
            "restore",
            f"--from={made['file']}",
            f"--data-dir={tmp_path}/restored",
        ]
        command += ["--name=m1", f"--initial-cluster=m1={url}", f"--initial-advertise-peer-urls={url}"]
        await asyncio.to_thread(subprocess.run, command, check=True)
        member.config = replace(member.config, data_dir=tmp_path / "restored")
        await member.start()
        assert read_offset(member.server.store) == offset > DAY
        assert await hours_ahead(member) == 0
