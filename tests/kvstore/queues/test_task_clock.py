"""The leader's task clock fires every timer, keeps up however many are due, and tolerates invalid schedules."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskSchedule
from kvstore.queues.timers import cron, schedule_runs, timers
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import FakeServer, RunningMember


class Rig:
    """A member whose task clock is polled only by the test."""

    def __init__(self, server: FakeServer, client: Client) -> None:
        self.server = server
        self.tasks = client.tasks
        self.clock = timers.TaskClock(server.replica, server.tasks)  # type: ignore[arg-type]

    async def poll(self) -> None:
        self.clock._poll()
        while self.clock._is_busy:
            await asyncio.sleep(0)

    async def store(self, name: str, **fields: object) -> None:
        """Store a schedule without validating it, as an earlier version may have done."""
        schedule = TaskSchedule(name=name, task=Task(queue="default"), may_overlap=True, **fields)  # type: ignore[arg-type]
        await self.server.propose_one(Op.TASK, TaskCommand(set_schedule={"schedule": schedule}).SerializeToString())

    async def runs(self) -> list[str]:
        return [task.id for task in (await self.tasks.find())[0] if "@" in task.id]


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(timers, "POLL_SECONDS", 3600)
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.tasks.submit([Task()])
        yield Rig(member.server, client)


async def test_one_poll_continues_until_no_timer_is_due(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "TIMERS_MAX", 2)
    await rig.tasks.submit([Task(delay_ms=1000) for _ in range(7)])
    rig.server.clock += 2
    rig.clock._poll()
    async with asyncio.timeout(30):
        while (queue := (await rig.tasks.queues())[0]).delayed:
            pass
    assert queue.waiting == 8


async def test_a_timer_that_is_set_in_the_past_fires(rig: Rig) -> None:
    await rig.poll()
    await rig.store("late", cron="* * * * *", next_ms=60_000)
    await rig.poll()
    assert await rig.runs() == ["late@1970-01-01T00:01:00Z"]
    assert (await rig.tasks.schedules())[0].next_ms == 1_020_000


@pytest.mark.parametrize(("seconds", "has_missed"), [(70, False), (130, True)])
async def test_missed_runs_are_logged(rig: Rig, seconds: int, has_missed: bool) -> None:
    await rig.tasks.set_schedule("job", Task(), every=60)
    rig.server.clock += seconds
    with capture_logs() as logged:
        await rig.poll()
    assert any("missed" in line["event"] for line in logged) == has_missed


async def test_skipped_runs_are_counted_and_logged_at_a_limited_rate(rig: Rig) -> None:
    await rig.tasks.set_schedule("job", Task(), every=60)
    await rig.tasks.set_schedule("overlapping", Task(), every=60, may_overlap=True)
    with capture_logs() as logged:
        for seconds in (60, 60, 59, 1, 0):
            rig.server.clock += seconds
            await rig.poll()
    [line] = [line for line in logged if "skipped runs" in line["event"]]
    assert line["schedules"] == ["job"]
    assert line["log_level"] == "info"
    assert [schedule.skipped for schedule in await rig.tasks.schedules()] == [2, 0]


async def test_deletions_of_dead_letters_are_logged_at_a_limited_rate(rig: Rig) -> None:
    await rig.tasks.submit(
        [Task(id="cancelled"), *[Task(id=id_, start_timeout_ms=1, keep_ms=7 * 86_400_000) for id_ in "ab"]]
    )
    await rig.tasks.cancel("cancelled")
    with capture_logs() as logged:
        for days in (2, 6, 2):
            assert not logged
            rig.server.clock += days * 86_400
            await rig.poll()
    assert [line["first"] for line in logged if "deleting dead letters" in line["event"]] == ["a"]


async def test_setting_a_schedule_again_keeps_the_run_that_is_due(rig: Rig) -> None:
    await rig.tasks.set_schedule("job", Task(), cron="0 * * * *")
    rig.server.clock = 3601
    await rig.tasks.set_schedule("job", Task(), cron="0 * * * *")
    await rig.poll()
    assert await rig.runs() == ["job@1970-01-01T01:00:00Z"]


async def test_overlong_stored_cron_expression_is_not_parsed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("deleted", "replaced"):
        await rig.store(name, cron="0-59," * 50_000 + "0 * * * *", next_ms=60_000)
    with monkeypatch.context() as patch, capture_logs() as logged:
        patch.setattr(cron, "CronSim", lambda *_: pytest.fail("the line was parsed"))
        await rig.poll()
    assert {line["schedule"] for line in logged if "1024 bytes" in line.get("reason", "")} == {"deleted", "replaced"}
    assert [one.next_ms for one in await rig.tasks.schedules()] == [0, 0]
    await rig.tasks.delete_schedule("deleted")
    await rig.tasks.set_schedule("replaced", Task(), cron="* * * * *")
    assert [one.next_ms for one in await rig.tasks.schedules()] == [1_020_000]


@pytest.mark.parametrize(
    "fields",
    [{"cron": "0 3 * * 1#2/2"}, {"cron": "* * * * *", "time_zone": "__init__/x"}, {"every_ms": 2**63 - 1}, {}],
    ids=str,
)
async def test_invalid_schedule_does_not_block_other_schedules(rig: Rig, fields: dict[str, object]) -> None:
    await rig.store("broken", next_ms=1000, **fields)
    await rig.store("good", next_ms=2000, every_ms=1000)
    await rig.poll()
    assert "good@1970-01-01T00:00:02Z" in await rig.runs()


async def test_time_spent_on_cron_calculations_per_poll_is_limited(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    computed = []

    def slow(schedule: TaskSchedule, after_ms: int, offset_ms: int) -> int:
        if after_ms == schedule.next_ms:  # the check for missed runs
            return after_ms + 60_000
        computed.append(schedule.name)
        rig.server.clock += timers.SCHEDULE_BUDGET_SECONDS * 0.6
        return after_ms + 3_600_000

    monkeypatch.setattr(schedule_runs, "next_time", slow)
    for name in "abcdefg":
        await rig.store(name, cron="* * * * *", next_ms=60_000)
    rig.clock._poll()
    assert computed == ["a", "b"]
    async with asyncio.timeout(30):
        while len(await rig.runs()) < 7:
            pass


async def test_scheduled_run_is_not_repeated_after_its_task_was_pruned(rig: Rig) -> None:
    """A lagging member may set a schedule again with the time of a run that has just fired."""
    await rig.store("job", cron="0 * * * *", next_ms=60_000)
    await rig.poll()
    [run] = await rig.runs()
    await rig.tasks.cancel(run)
    await rig.store("job", cron="0 * * * *", next_ms=0)
    rig.server.clock += 30 * 86_400
    await rig.poll()
    assert await rig.runs() == []
    await rig.store("job", cron="0 * * * *", next_ms=60_000)
    await rig.poll()
    assert await rig.runs() == []
    assert (await rig.tasks.schedules())[0].next_ms > rig.server.clock * 1000
