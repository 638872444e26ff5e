"""How a run is cancelled, and that it must repeat its past. tests/sim/properties/workflows has generated programs."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

from kvstore.tasks import App, NonRetryable, TaskCancelled, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from kvstore.tasks.workflows.check import _check
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows import deploys
from tests.kvstore.tasks.workflows.histories import in_virtual_time
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, suspended
from tests.sim.properties.workflows.worlds import Kind


def test_ordinary_function_gets_the_cancellation_of_asyncio():
    @App().workflow
    def waiting():
        try:
            sync.gather(lambda: sync.wait_for("never"))
        except BaseException as error:
            return type(error).__name__

    test = InlineRun(crash=True)
    test.cancel(after=1)
    assert test.run(waiting.using(priority=1)) == "CancelledError"


async def test_step_that_commits_as_the_cancellation_arrives_is_compensated(app):
    async def charge():
        count("charged")
        with suppress(asyncio.CancelledError):  # on a busy machine, the worker may notice it before the response
            await app.handle(current().id).cancel()

    @app.workflow
    async def order():
        try:
            await wf.step(charge)
            await wf.step(count, "shipped")
        except asyncio.CancelledError:
            await wf.step(count, "refunded")
            raise

    async with working(app):
        with pytest.raises(TaskCancelled):
            await (await app.submit(order)).result(SECONDS)
    assert [await counted(app, name) for name in ("charged", "shipped", "refunded")] == [1, 0, 1]


async def test_cancellation_reaches_the_children_but_not_those_of_the_compensation(app):
    @app.workflow
    async def waiting():
        return await wf.wait_for("go")

    @app.workflow
    async def parent():
        with suppress(asyncio.CancelledError):
            await (await wf.child(waiting.using(id="work"))).result()
        undo = await wf.child(waiting.using(id="undo"))
        await undo.signal("go", "undone")
        return await undo.result()

    async with working(app):
        await suspended(handle := await app.submit(parent), "child")
        await handle.cancel()
        assert await handle.result(SECONDS) == "undone"
        with pytest.raises(TaskCancelled):
            await app.handle("work").result(SECONDS)


@in_virtual_time
async def test_cancelled_run_can_be_resumed(history):
    async def main():
        try:
            await wf.step(history.do, "work", 5)
        except asyncio.CancelledError:
            await wf.step(history.do, "undo")
            raise
        await wf.sleep(5)
        return "finished"

    history.cancel_at = 2
    assert await history.finish(main) == "cancelled"
    history.cancel_at = 0
    history.append(Kind(kind=Kind.RESUME))
    assert (await history.outcome(), history.done) == ("finished", ["work", "undo", "work"])


def test_cancellation_that_was_caught_does_not_come_again_after_continue_as_new():
    @App().workflow
    async def main(is_again: bool):
        try:
            await wf.sleep(5)
        except asyncio.CancelledError:
            assert not is_again
            wf.continue_as_new(True)
        return is_again

    test = InlineRun(crash=True)
    test.cancel(after=1)
    assert test.run(main, False)


@in_virtual_time
async def test_resumed_run_may_change_its_failed_step_but_not_one_that_ran_beside_it(history):
    async def charge(customer, currency):
        if (customer, currency) == ("ann", "ZZZ"):
            raise NonRetryable
        await history.do(customer, 5)

    def version(*currencies):
        async def main():
            await asyncio.gather(wf.step(charge, "ann", currencies[0]), wf.step(charge, "bob", currencies[1]))
            await wf.sleep(1)
            return "charged"

        return main

    assert "NonRetryable" in await history.finish(version("ZZZ", "ZZZ"))
    history.append(Kind(kind=Kind.RESUME))
    assert "went astray" in await history.finish(version("EUR", "EUR"))
    history.append(Kind(kind=Kind.RESUME))
    assert (await history.finish(version("EUR", "ZZZ")), history.done) == ("charged", ["bob", "ann"])


@in_virtual_time
async def test_run_is_resumed_after_a_bug_of_its_function_without_its_compensation(history):
    def version(divisor):
        async def main():
            try:
                await wf.step(history.do, "work")
                return 1 / divisor
            except Exception:
                await wf.patched("report")
                await wf.set_status("failed")
                await wf.step(history.do, "undo")
                raise

        return main

    assert "ZeroDivisionError" in await history.finish(version(0))
    history.append(Kind(kind=Kind.RESUME))
    assert (await history.finish(version(1)), history.done) == (1, ["work", "undo"])


@in_virtual_time
async def test_rerun_repeats_a_step_and_what_follows(history):
    async def main():
        for name in "abc":
            await wf.step.using(name=name)(history.do, name, 1)
            await asyncio.sleep(1)
        return "finished"

    await history.finish(main)
    history.append(Kind(kind=Kind.RESUME, numbers=[entry.number for entry in history.entries if entry.name == "b"]))
    assert (await history.outcome(), history.done) == ("finished", list("abcbc"))


@in_virtual_time
async def test_progress_that_has_led_to_no_entry_is_a_part_of_the_past(history):
    def version(is_new):
        async def confirm():
            async with asyncio.timeout(60):
                await wf.wait_for("confirmed")
                if is_new:
                    await wf.step(history.do, "notify", 1)

        async def main():
            await asyncio.gather(confirm(), wf.wait_for("go"))

        return main

    history.signals = {"confirmed": 5}
    assert "went astray" in await history.upgrade(version)
    assert history.done == []


async def test_replay_command_decides_each_change(member):
    await deploys.begin(member, deploys.original)
    harmless = [deploys.original, deploys.guarded]
    for code in (*harmless, deploys.added_and_used, deploys.removed, deploys.renamed, deploys.broken, deploys.retired):
        async with deploys.release(member, code)[0] as app:
            assert await deploys.verdicts(app) == ["ok" if code in harmless else "astray"]
    async with deploys.release(member, deploys.guarded)[0] as app, working(app):
        await app.handle("run").signal("go")
        await app.handle("run").result(SECONDS)
        assert await deploys.counts(app) == {"charge": 1, "note": 1}


async def verdict(history, function):
    async def definition(_id):
        return history.function.task()

    history.deploy(function)
    history._definition = definition
    app = SimpleNamespace(functions=history.app.functions, client=history)
    return (await _check(app, SimpleNamespace(id="run", name="workflow"))).verdict


async def fail():
    raise NonRetryable


@pytest.mark.parametrize(("past", "word"), [("lenient", "astray"), ("resumed", "astray"), ("crashed", "undecided")])
@in_virtual_time
async def test_step_that_is_added_to_a_past_without_fingerprints_is_not_ok(history, past, word):
    def version(is_new):
        async def confirm():
            async with asyncio.timeout(60):
                await wf.wait_for("confirmed")
                if is_new:
                    await wf.step(history.do, "notify", 1)

        async def ship():
            await wf.sleep(200)
            await (wf.step(fail) if past == "resumed" else wf.wait_for("go"))

        async def main():
            await asyncio.gather(confirm(), ship())

        return main

    history.signals = {"confirmed": 5}
    history.deploy(version(is_new=False))
    if past == "resumed":
        await history.outcome()
        history.append(Kind(kind=Kind.RESUME))
    else:
        await history.until_waiting()
        history.remove_stamps()
    if past == "crashed":
        history.seen = 0
    assert await verdict(history, version(is_new=False)) == "undecided"
    assert await verdict(history, version(is_new=True)) == word


@pytest.mark.parametrize("is_added", [True, False])
@in_virtual_time
async def test_change_that_leaves_no_record_in_a_lenient_past_is_not_ok(history, is_added):
    def version(has_wait):
        async def main():
            if has_wait:
                await wf.wait_for("early")
            await wf.wait_for("go")

        return main

    history.append(Kind(kind=Kind.SIGNAL, name="early"))
    history.deploy(version(has_wait=not is_added))
    await history.until_waiting()
    history.remove_stamps()
    assert await verdict(history, version(has_wait=is_added)) == "undecided"


@pytest.mark.parametrize("call", ["child", "sleep"])
@in_virtual_time
async def test_handler_before_the_failure_stays_in_the_past_of_a_resumed_run(history, call):
    @App().task
    def pay(amount: int): ...

    def version(amount):
        async def main():
            try:
                await wf.wait_for("never", timeout=1)
            except TimeoutError:
                await (wf.child(pay, amount) if call == "child" else wf.sleep(amount))
            await wf.step(fail)

        return main

    await history.finish(version(1))
    history.append(Kind(kind=Kind.RESUME))
    assert [await verdict(history, version(amount)) for amount in (1, 2)] == ["undecided", "astray"]


@pytest.mark.parametrize("is_deleted", [True, False])
@in_virtual_time
async def test_retired_patch_fits_the_code_before_it_and_after_it(history, is_deleted):
    def version(is_new):
        async def main():
            is_patched = (is_new and is_deleted) or await wf.patched("provider", retired=not is_new)
            await wf.step(history.do, is_patched)
            await wf.wait_for("go")
            return "finished"

        return main

    assert (await history.upgrade(version), history.done) == ("finished", [True])


@in_virtual_time
async def test_cancellation_does_nothing_once_the_function_has_ended(history):
    async def undo():
        await wf.step(history.do, "release", 5)
        await wf.step(history.do, "refund")

    async def main():
        await asyncio.wait([asyncio.shield(undo())], timeout=1)
        return "late"

    history.cancel_at = 4
    assert (await history.finish(main), history.done) == ("late", ["release", "refund"])


@pytest.mark.parametrize("outcome", ["cancelled", "NonRetryable"])
@in_virtual_time
async def test_finish_outlasts_cancellations_and_reports_its_failure(history, outcome, caplog):
    async def undo():
        await wf.sleep(5)
        await wf.step(history.do, "refund")
        if outcome != "cancelled":
            await wf.step(fail)

    async def main():
        async with asyncio.timeout(1), asyncio.timeout(3):
            await wf.finish(undo())

    history.cancel_at = 3
    assert outcome in await history.finish(main)
    assert history.done == ["refund"]
    assert "unhandled" not in caplog.text


async def book_and_fail_to_clean_up():
    async def book():
        try:
            await wf.wait_for("confirmed")
        except asyncio.CancelledError:
            raise NonRetryable from None

    async with asyncio.TaskGroup() as group:
        group.create_task(book())


@pytest.mark.parametrize("canceller", ["user", "sibling"])
@in_virtual_time
async def test_group_that_fails_after_a_cancellation_does_not_cancel_the_compensation(history, canceller):
    async def saga():
        try:
            await book_and_fail_to_clean_up()
        except Exception:
            await wf.step(history.do, "refund")
            await wf.step(history.do, f"{asyncio.current_task().cancelling()} cancellation")
        return "finished"

    async def beside_failing_sibling():
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(saga())
                await wf.sleep(3)
                raise NonRetryable
        return "finished"

    if canceller == "user":
        history.cancel_at = 3
    assert await history.finish(saga if canceller == "user" else beside_failing_sibling) == "finished"
    assert history.done == ["refund", "1 cancellation"]
