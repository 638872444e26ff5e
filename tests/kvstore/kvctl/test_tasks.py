"""Tests `kvctl task` with a Python app whose tasks it submits, shows and cancels."""

import asyncio
import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from kvstore.kvctl.commands.task.watch import share
from kvstore.pb.tasks_pb2 import TaskLimits
from kvstore.tasks import App, Worker, current
from tests.kvstore.kvctl.processes import Outcome, environment, program, run
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

pytestmark = pytest.mark.slow

STEERING = "[red]3/4\x1b[2J"  # markup and an escape sequence, which must be printed literally
app = App()
may_end: list[asyncio.Event] = []  # one event per test, because an event is bound to its loop


@app.task(queue="images")
async def thumbnail(name: str, size: int = 1) -> str:
    return name * size


@app.task(queue="images", retries=0)
async def bad(text: str) -> None:
    raise ValueError(text)


@app.task(queue="images")
async def slow() -> None:
    current().progress(STEERING)
    await may_end[-1].wait()


@asynccontextmanager
async def working() -> AsyncIterator[None]:
    worker = Worker(app)
    running = asyncio.create_task(worker.run())
    yield
    worker.stop()
    await running


@pytest.fixture(autouse=True)
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    may_end.append(asyncio.Event())
    async with RunningMember(tmp_path / "state") as member:
        app.endpoints = member.url
        async with app:
            yield member


async def task(*arguments: str) -> Outcome:
    """Run `kvctl task` from a thread, because the member runs on this event loop."""
    return await asyncio.to_thread(run, "kvctl", f"--endpoints={app.endpoints}", "task", *arguments)


async def test_task_submitted_by_kvctl_runs_like_one_submitted_by_the_app() -> None:
    typed = (await task("submit", "thumbnail", '["ab"]', '{"size": 2}', "--queue=images")).ok().decode().strip()
    called = await app.submit(thumbnail, "ab", size=2)
    assert (await app.handle(typed).info()).payload == (await called.info()).payload
    async with working():
        outcome = await task("submit", "thumbnail", '["ab"]', '{"size": 2}', "--queue=images", "--wait")
        assert outcome.ok() == b'"abab"\n'
        assert await app.handle(typed).result(20) == "abab"
        submitted = ("submit", "bad", json.dumps([STEERING]), "--queue=images", "--retries=0", "--wait")
        (await task(*submitted)).failed(1, " was dead-lettered: ValueError: [red]3/4\\x1b[2J")


async def test_schedules_are_made_shown_and_deleted() -> None:
    nightly = ("schedule", "nightly", "thumbnail", '["ab"]', "--queue=images", "--cron=0 3 * * *")
    assert (
        b"nightly\t0 3 * * * Europe/Berlin\tthumbnail\timages\t"
        in (await task(*nightly, "--time-zone=Europe/Berlin")).ok()
    )
    (await task("schedule", "x", "thumbnail", "--cron=a b c d e")).failed(1, "cron 'a b c d e': invalid minute")
    (await task("schedule", "x", "--every=10m")).failed(2, "name the task to schedule")
    shown = json.loads((await task("schedule", "-w", "json")).ok())
    assert (shown["name"], shown["task"]) == ("nightly", "thumbnail")
    assert (await task("schedule", "nightly", "--delete")).ok() == b""
    (await task("schedule", "nightly", "--delete")).failed(1, "there is no such schedule")


async def test_submit_options_are_applied_to_the_task() -> None:
    times = ("--delay=1h30m", "--backoff=2s", "--run-timeout=500ms", "--keep=24h")
    once = ("submit", "report", "--queue=q", "--priority=7", "--unique-key=july", "--retries=9", "--id=one", *times)
    for is_duplicate in (False, True):
        outcome = await task(*once)
        assert (outcome.ok(), "duplicate" in outcome.error) == (b"one\n", is_duplicate)
    outcome = await task("submit", "report", "--queue=q", "--unique-key=july", "-w", "json")
    assert outcome.ok() == b'{"id":"one","duplicate":true}\n'
    found = json.loads((await task("show", "one", "-w", "json")).ok())
    assert (found["state"], found["priority"], found["payload"]) == ("delayed", 7, "W1tdLHt9XQ==")
    assert (await task("queue")).ok() == b"q: 0 waiting, 1 delayed, 0 running, 0 dead, 0 workers\n"


async def test_timeout_of_zero_overrides_the_declared_one(member: RunningMember) -> None:
    (await task("submit", "report", "--id=unset")).ok()
    (await task("submit", "report", "--id=zero", "--run-timeout=0s", "--heartbeat-timeout=0")).ok()
    declaring = App(member.url)
    report = declaring.task(name="report", run_timeout=1, heartbeat_timeout=2)(lambda: None)
    lease = await app.client.lease_grant(60)
    async with aclosing(aiter(app.client.tasks.work(lease.id, ["default"], capacity=2))) as responses:
        supplied = {attempt.task.id: report._fill_limits(attempt.task) for attempt in (await anext(responses)).attempts}
    assert supplied == {"unset": TaskLimits(run_timeout_ms=1000, heartbeat_timeout_ms=2000), "zero": None}


async def test_tasks_can_be_listed_shown_cancelled_and_retried() -> None:
    for name in ("a", "b"):
        (await task("submit", "bad", f'["{name}"]', f"--id={name}", "--queue=images", "--retries=0")).ok()
    assert (await task("cancel", "a")).ok() == b"cancelled\n"
    async with working():
        with pytest.raises(Exception, match="ValueError: b"):
            await app.handle("b").result(20)
    shown = (await task("show", "b")).ok().decode()
    assert 'Payload: [["b"],{}]\nState: failed\n' in shown
    assert shown.endswith("  ValueError: b\n")
    [row] = (await task("list", "--queue=images", "--state=failed")).ok().decode().splitlines()
    assert row.split("\t")[:5] == ["b", "failed", "images", "bad", "1"]
    table = (await task("list", "-w", "table")).ok().decode().splitlines()
    assert [line.split("|")[1].strip() for line in table[1:2] + table[3:5]] == ["ID", "b", "a"]
    assert b'"Error" : "Traceback' in (await task("list", "-w", "fields")).ok()
    shortened = await task("list", "--limit=1")
    assert (shortened.ok().split(b"\t")[0], shortened.error) == (b"a", "there are more tasks; see --limit\n")

    assert (await task("retry", "--queue=images", "--all")).ok() == b"1\n"
    assert (await task("retry", "a", "-w", "json")).ok() == b'{"retried":1}\n'
    assert (await task("queue", "images")).ok() == b"images: 2 waiting, 0 delayed, 0 running, 0 dead, 0 workers\n"
    (await task("show", "c")).failed(1, "no such task")


async def test_queue_limits_are_kept_unless_a_flag_changes_them() -> None:
    (await task("queue", "images", "--concurrency=4", "--rate=2.5")).ok()
    limits = "at most 4 at once, at most 2.5 a second"
    assert (await task("queue", "images", "--pause")).ok().decode().strip().endswith(f"{limits}, paused")
    found = json.loads((await task("queue", "images", "--rate=0", "-w", "json")).ok())
    assert found == {"name": "images", "paused": True, "concurrency": 4}
    assert b"|   PAUSED |" not in (await task("queue", "images", "--resume", "--concurrency=0", "-w", "table")).ok()
    (await task("queue", "images")).failed(1, "no queue 'images'")


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_watch_shows_progress_until_the_task_completes(is_terminal: bool) -> None:
    ours, theirs = os.openpty()
    async with working():
        handle = await app.submit(slow)
        while not (await handle.info()).progress:
            await asyncio.sleep(0.01)
        with subprocess.Popen(
            [program("kvctl"), f"--endpoints={app.endpoints}", "task", "watch"],
            stdout=theirs if is_terminal else subprocess.PIPE,
            env=environment(TERM="xterm", COLUMNS="150"),
        ) as process:
            source = ours if is_terminal else process.stdout.fileno()  # type: ignore[union-attr]
            seen = b""
            while b"3/4" not in seen:
                seen += await asyncio.to_thread(os.read, source, 4096)
            may_end[-1].set()
            while (b"completed" if is_terminal else b"done") not in seen:
                seen += await asyncio.to_thread(os.read, source, 4096)
            assert await asyncio.to_thread(process.wait, 20) == 0
    os.close(ours)
    os.close(theirs)
    assert b"[red]3/4\\x1b[2J" in seen
    assert ("━".encode() in seen) is is_terminal


async def test_watch_exits_with_1_if_a_task_fails() -> None:
    async with working():
        handle = await app.submit(bad, "x")
        outcome = await task("watch", handle.id, "-w", "json")
    outcome.failed(1, "tasks that were dead-lettered or cancelled: 1")
    assert json.loads(outcome.out.splitlines()[-1])["state"] == "failed"


@pytest.mark.parametrize(
    ("text", "wanted"),
    [("40%", (40, 100)), ("page 3 of 12", (3, 12)), ("1.5/2", (1.5, 2)), ("0/0", (0, None)), ("half", (0, None))],
)
def test_progress_text_is_parsed_into_completed_and_total(text: str, wanted: tuple[float, float | None]) -> None:
    assert share(text) == wanted


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["submit", "x", "3"], "use for example '[3]'"),
        (["submit", "x", "NaN"], "'NaN' is not JSON"),
        (["submit", "x", "{a"], "not JSON"),
        (["submit", "x", "--delay=soon"], "--delay: 'soon' is not a duration"),
        (["submit", "x", "--priority=256"], "--priority"),
        (["list", "--state=lost"], "--state"),
        (["retry"], "give the ID of one task, or --queue QUEUE --all"),
        (["retry", "--queue=q"], "give the ID of one task, or --queue QUEUE --all"),
        (["schedule", "a", "--overlap"], "name the task"),
        (["schedule", "a", "--pause", "--delete"], "only one of"),
        (["queue", "--pause"], "name the queue"),
        (["watch", "-w", "table"], "does not support -w table"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
async def test_usage_error_exits_with_2(arguments: list[str], text: str) -> None:
    (await task(*arguments)).failed(2, text)


async def test_a_schedule_is_paused_and_resumed_by_its_name() -> None:
    await app.schedule("nightly", thumbnail.task("cat"), every=3600)
    for flag in ("--paused", "--resume"):
        (await task("schedule", "nightly", flag)).ok()
        (found,) = await app.client.tasks.schedules()
        assert (found.queue, found.paused, found.next_ms > 0) == ("images", flag == "--paused", flag == "--resume")


async def test_dead_lettered_task_submits_its_failure_handler_and_can_be_dismissed() -> None:
    (await task("submit", "bad", '["no"]', "--queue=images", "--retries=0", "--on-failure=slow", "--deadline=1h")).ok()
    may_end[-1].set()
    await Worker(app, until_empty=True).run()
    assert (await task("dismiss", "--queue=images", "--all", "-w", "json")).ok() == b'{"dismissed":1}\n'
    assert [(one.name, one.state) for one in (await app.client.tasks.find())[0]] == [("slow", "done")]


async def test_keys_their_limit_and_debounce(member: RunningMember) -> None:
    assert b"at most 1 per key" in (await task("queue", "images", "--key-concurrency=1")).ok()
    await app.submit(slow.using(key="acme"))
    replaced = await app.submit(slow.using(key="acme", unique_key="u", debounce=True))
    member.server.clock += 1
    options = ("--queue=images", "--task-key=acme")
    debounce = ("--unique-key=u", "--debounce", "--delay=1h", "--debounce-max=1ms")
    (await task("submit", "slow", "--id=new", *options, *debounce)).ok()
    assert (await replaced.info()).state == "cancelled"

    async def waits_for_key() -> bool:
        return (await app.handle("new").info()).waits_for_key

    async with working():
        await until(waits_for_key)
        assert b"Key: acme (at its limit)\n" in (await task("show", "new")).ok()
        may_end[-1].set()
    schedule = (await task("schedule", "daily", "slow", "--every=24h", *options, "-w", "json")).ok()
    assert json.loads(schedule)["key"] == "acme"
