"""What running steps learn of an interruption, and what lenient workflows do about insertions and cancellations."""

import asyncio
import gc
import math
import threading
from contextlib import suppress
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from kvstore.tasks import InvalidOption, TaskCancelled, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import threads
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.journal.entries import Kind
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.histories import in_virtual_time
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted
from tests.support.waiting import until

both_modes = pytest.mark.parametrize("strict", [True, False])


async def test_strict_step_sees_the_cancellation_and_commits_nothing(app, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.workflows.run.POLL_SECONDS", 0.01)
    begun = threading.Event()

    def train():
        count("trained")
        begun.set()
        while not current().is_cancelled:
            threading.Event().wait(0.005)

    def release():
        assert not current().is_cancelled
        count("released")

    @app.workflow(strict=True)
    async def job():
        try:
            await wf.step(train)
        finally:
            await wf.step(release)

    async with working(app):
        handle = await app.submit(job)
        await until(begun.is_set)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    assert [await counted(app, "trained"), await counted(app, "released")] == [0, 1]


@both_modes
@pytest.mark.parametrize("options", [{}, {"grace": 0}, {"grace": timedelta(milliseconds=10)}])
async def test_timeout_abandons_a_hung_thread_after_the_grace_period(app, strict, options, monkeypatch):
    monkeypatch.setattr(threads, "GRACE_SECONDS", math.inf if options else 0.01)
    answered = threading.Event()

    @app.workflow(strict=strict)
    async def price():
        with suppress(TimeoutError):
            return await asyncio.wait_for(wf.step.using(**options)(answered.wait), 0.01)
        return "list price"

    try:
        async with working(app):
            assert await (await app.submit(price)).result(SECONDS) == "list price"
    finally:
        answered.set()


@pytest.fixture
def slow_threads(monkeypatch):
    """Replace each step's thread with a timer of the event loop. The step `charge` takes an hour."""

    def start(function, done, context):
        seconds = 3600 if function.func.__name__ == "charge" else 0
        asyncio.get_running_loop().call_later(seconds, lambda: done(threads.Result(function())), context=context)

    monkeypatch.setattr(threads, "start_in_thread", start)


@both_modes
@pytest.mark.usefixtures("slow_threads")
@pytest.mark.parametrize(
    ("defaults", "options", "timeout", "refund_seconds"),
    [
        (None, {}, 5, 15),
        (None, {"run_timeout": 2}, None, 2),
        (None, {"run_timeout": 8}, 5, 8),
        (None, {"grace": 60}, 5, 65),
        (None, {"grace": 60, "run_timeout": 8}, 5, 65),
        (None, {"grace": math.inf}, 5, 3600),
        (None, {"grace": math.inf, "run_timeout": 2}, None, 3600),
        (None, {"grace": math.inf, "run_timeout": 2}, 5, 3600),
        (None, {"grace": math.inf, "run_timeout": 8}, 5, 3600),
        ("0.6", {}, 5, 3600),
        ("0.6", {"run_timeout": 2}, None, 2),
        ("0.6", {"run_timeout": 100}, 5, 100),
        ("0.6", {"grace": 0}, 5, 5),
        ("0.6", {"grace": 60}, 5, 65),
    ],
)
@in_virtual_time
async def test_refund_waits_for_a_slow_charge_as_long_as_its_grace(
    history, strict, defaults, options, timeout, refund_seconds
):
    started = history.loop.time()

    def charge(): ...

    def refund():
        return round(history.loop.time() - started)

    async def order():
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await wf.step.using(retries=0, **options)(charge)
        return await wf.step(refund)

    history.is_strict = strict
    history.defaults = defaults
    assert await history.finish(order) == refund_seconds


async def test_worker_stops_during_an_unlimited_grace(app):
    attempts = []
    answered = threading.Event()

    def charge():
        attempts.append(current())
        answered.wait()

    @app.workflow(strict=True)
    async def order():
        await wf.step.using(grace=math.inf, run_timeout=0.01)(charge)

    try:
        async with working(app):
            await app.submit(order)
            await until(lambda: attempts and attempts[0].is_cancelled)
        assert not [task for task in asyncio.all_tasks() if "StepCall" in repr(task)]
    finally:
        answered.set()


async def test_async_step_refuses_a_grace(app):
    async def charge(): ...

    @app.workflow(strict=True)
    async def order():
        try:
            await wf.step.using(grace=math.inf)(charge)
        except InvalidOption as error:
            return str(error)

    async with working(app):
        assert "is async" in await (await app.submit(order)).result()


@pytest.mark.parametrize("grace", [-1, math.nan, "long", True])
def test_invalid_grace_is_refused(grace):
    with pytest.raises(InvalidOption, match="grace"):
        wf.step.using(grace=grace)


@pytest.mark.slow
@both_modes
@pytest.mark.parametrize("shape", ["continues", "continues in tasks", "polls", "polls with tasks"])
async def test_no_internal_exception_is_logged(app, strict, shape, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.workflows.loop.spinning.BUSY_ROUNDS", 2)
    gc.collect()  # the failed tasks of earlier tests are logged when they are freed
    caplog.clear()
    begun = threading.Event()

    async def again():
        wf.continue_as_new(False)

    @app.workflow(strict=strict)
    async def job(is_first: bool):
        if is_first and shape == "continues":
            await again()
        if is_first and shape == "continues in tasks":
            await asyncio.wait([asyncio.create_task(again())])
            await again()
        begun.set()
        while True:
            if shape == "polls":
                await asyncio.sleep(0)
            else:
                await asyncio.gather(asyncio.sleep(0))

    async with working(app):
        handle = await app.submit(job, True)
        await until(begun.is_set)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    gc.collect(1)
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("is_last", [True, False])
@pytest.mark.parametrize("added", ["step", "patch", "sleep", "wait"])
@pytest.mark.parametrize("is_stamped", [True, False])
@in_virtual_time
async def test_insertion_does_not_fire_a_timeout_that_the_run_has_left(history, added, is_last, is_stamped):
    additions = {
        "step": lambda: wf.step(history.do, "notify", 1),
        "patch": lambda: wf.patched("notify"),
        "sleep": lambda: wf.sleep(1),
        "wait": lambda: wf.wait_for("added"),
    }

    def version(is_new):
        async def main():
            async with asyncio.timeout(60):
                if is_new and not is_last:
                    await additions[added]()
                await wf.wait_for("confirmed")
                if is_new and is_last:
                    await additions[added]()
            await wf.wait_for("go")
            await wf.sleep(5)
            return "shipped"

        return main

    history.signals = {"confirmed": 5, "added": 2000}
    history.deploy(version(is_new=False))
    await history.until_waiting()
    for entry in [] if is_stamped else history.entries:  # as version 0.3 has written them
        entry.ClearField("numbers")
    assert await history.finish(version(is_new=True)) == "shipped"


@in_virtual_time
async def test_removed_wait_does_not_hold_the_other_branches(history):
    def version(is_new):
        async def main():
            async with asyncio.timeout(5000):
                await wf.wait_for("renamed" if is_new else "never")

        return main

    assert "TimeoutError" in await history.upgrade(version)


@pytest.mark.parametrize("sleep", [wf.sleep, asyncio.sleep])
@in_virtual_time
async def test_changed_period_does_not_repeat_the_past_periods(history, sleep):
    async def bill(_period) -> bool:
        history.done.append(int(history.clock()))
        return True

    def version(is_new):
        async def main():
            for period in range(6):
                assert await wf.step(bill, period)
                if is_new:
                    await sleep(1000)
                else:
                    await sleep(400)
            return "billed"

        return main

    assert (await history.upgrade(version), history.done) == ("billed", [1, 401, 801, 2001, 3001, 4001])


@pytest.mark.parametrize("sleep", [wf.sleep, asyncio.sleep])
@in_virtual_time
async def test_changed_sleep_that_has_ended_its_branch_stays_over(history, sleep):
    def version(is_new):
        async def pause():
            if is_new:
                await sleep(5000)
            else:
                await sleep(5)
            return "paused"

        async def main():
            return [await call for call in asyncio.as_completed([pause(), wf.wait_for("go")])]

        return main

    assert await history.upgrade(version) == ["paused", None]


@pytest.mark.parametrize("winner", ["timeout", "step", "signal"])
@in_virtual_time
async def test_removal_that_would_give_a_race_another_winner_stops_the_run(history, winner):
    def version(is_new):
        async def approve():
            if not is_new:
                await wf.wait_for("approved")

        async def main():
            approval = asyncio.create_task(approve())
            rival = asyncio.create_task(wf.step(asyncio.sleep, 5) if winner == "step" else wf.wait_for(winner))
            await asyncio.wait([approval, rival], timeout=60, return_when=asyncio.FIRST_COMPLETED)
            rival.cancel()
            action = "ship" if approval.done() else "refund"
            await wf.wait_for("go")
            await wf.step(history.do, action)
            return "finished"

        return main

    history.signals = {"signal": 5}
    assert "another winner" in await history.upgrade(version)
    assert history.done == []
    assert (await history.finish(version(is_new=False)), history.done) == ("finished", ["refund"])


@in_virtual_time
async def test_step_of_the_new_winner_of_a_race_does_not_pass_for_an_added_step(history):
    async def ship():
        history.done.append("ship")
        return "parcel"

    def version(is_new):
        async def main():
            with suppress(TimeoutError):
                async with asyncio.timeout(60):
                    if not is_new:
                        await wf.wait_for("approved")
                if await wf.step(ship) == "lost":
                    return
            await wf.step(history.do, "report")
            await wf.wait_for("go")

        return main

    assert "another winner" in await history.upgrade(version)
    assert history.done == ["report"]


@pytest.mark.parametrize("has_begun", [True, False])
@in_virtual_time
async def test_cancellation_at_an_added_wait_does_not_skip_the_compensation_behind_it(history, has_begun):
    def version(is_new):
        async def main():
            if is_new and await wf.wait_for("added") == "rejected":
                return
            try:
                await wf.step(history.do, "charge")
                await wf.wait_for("never")
            finally:
                await wf.step(history.do, "refund")

        return main

    history.deploy(version(is_new=False))
    await history.until_waiting()
    if has_begun:
        history.deploy(version(is_new=True))
        await history.until_waiting()
    history.append(Kind(kind=Kind.CANCEL))
    assert "a wait that was added" in await history.finish(version(is_new=True))
    assert (await history.finish(version(is_new=False)), history.done) == ("cancelled", ["charge", "refund"])


@pytest.mark.parametrize(("unit", "hours"), [("hours", 2), ("days", 72)])
@pytest.mark.parametrize("has_file", [True, False])
@in_virtual_time
async def test_sleep_with_jitter_is_found_whatever_the_source_file_says(history, unit, hours, has_file):
    def version(is_new):
        duration = f"timedelta({unit if is_new else 'hours'}=jitter).total_seconds()"
        source = f"async def main():\n await sleep({duration})\n return round(clock() / 3600)"
        names = {"sleep": asyncio.sleep, "timedelta": timedelta, "clock": history.clock, "jitter": 2 + is_new}
        exec(compile("\n" * is_new + source, __file__ if has_file else "<missing>", "exec"), names)
        return names["main"]

    assert await history.upgrade(version) == hours


@in_virtual_time
async def test_sleep_with_jitter_keeps_the_record_of_version_0_3(history):
    async def main():
        await asyncio.sleep(7200 + history.clock())
        return int(history.clock())

    history.deploy(main)
    await history.until_waiting()
    history.entries[0].ClearField("numbers")
    assert await history.finish(main) == 7202


@in_virtual_time
async def test_finally_block_is_found_without_a_source_file(history):
    source = "async def main():\n try:\n  await step(do, 'use', 5)\n finally:\n  await step(do, 'release')\n return 1"
    names = {"step": wf.step, "do": history.do}
    exec(source, names)
    history.cancel_at = 2
    await history.finish(names["main"])
    assert history.done == ["use", "release"]


@in_virtual_time
async def test_handler_around_a_retry_loop_compensates_for_a_cancellation(history):
    async def main():
        try:
            for _ in range(3):
                with suppress(Exception):
                    return await wf.wait_for("shipped")
            raise OSError
        except Exception:
            await wf.step(history.do, "refund")
            raise

    history.cancel_at = 2
    await history.finish(main)
    assert history.done == ["refund"]


@in_virtual_time
async def test_lenient_step_that_polls_finishes_its_work_despite_a_cancellation(history):
    async def copy_rows():
        while len(history.done) < 5 and not current().is_cancelled:
            await history.do("row", 1)
        return len(history.done)

    async def main():
        return await wf.step(copy_rows)

    history.cancel_at = 2
    assert await history.finish(main) == 5


@pytest.mark.parametrize("pause", [5, 3600])
@in_virtual_time
async def test_sleep_does_not_take_the_record_of_a_removed_one(history, pause):
    def version(is_new):
        async def main():
            if not is_new:
                await wf.sleep(pause)
                await wf.wait_for("welcomed")
            await wf.sleep(30 * 86400)
            return round(history.clock() / 86400)

        return main

    assert await history.upgrade(version) == 30


@in_virtual_time
async def test_sleep_has_the_digest_by_which_version_0_3_finds_it(history):
    async def main():
        await asyncio.sleep(5)
        return "finished"

    await history.finish(main)
    assert history.entries[1].data.decode() == digest("await asyncio.sleep(5)")[:8]


@in_virtual_time
async def test_patch_outside_the_past_keeps_the_order_in_which_version_0_3_replays(history):
    async def main():
        calls = asyncio.as_completed([wf.patched("new"), wf.wait_for("go")])
        return [await call for call in calls]

    assert await history.finish(main) == [None, True]


@pytest.mark.parametrize("is_late", [True, False])
@in_virtual_time
async def test_step_that_a_cancellation_keeps_from_starting_is_named(history, is_late):
    async def main():
        await asyncio.gather(wf.wait_for("never") if is_late else wf.step(history.do, "", 5), return_exceptions=True)
        await wf.step.using(name="refund")(history.do, "refund")

    history.cancel_at = 2
    with capture_logs() as lines:
        assert await history.finish(main) == "cancelled"
    assert [line["steps"] for line in lines if "steps" in line] == [["refund"]]
    assert [entry.data for entry in history.entries].count(b"skipped: refund") == 1
    assert all(entry.kind != entry.VALUE for entry in history.entries)  # version 0.3 would expect a call for it
