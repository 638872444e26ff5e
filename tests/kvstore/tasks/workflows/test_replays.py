"""Cancellation, resuming and new code must not make a replay take another path than the run has taken."""

import asyncio
from dataclasses import dataclass

import pytest

from kvstore.client import txn
from kvstore.tasks import App, NonRetryable, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, kinds, once, suspended
from tests.support.waiting import until


def refuse(*_):
    raise NonRetryable("refused")


async def fails(handle, error=TaskFailed, match=None):
    with pytest.raises(error, match=match):
        await handle.result(SECONDS)


@pytest.mark.parametrize("style", ["awaited", "gathered"])
def test_cancel_does_not_interrupt_the_compensation_of_a_failure_in_finish(style):
    def refund():
        assert current().number > 1
        count("refunded")

    async def undo():
        await wf.step.using(backoff=60)(refund)
        await wf.step(count, "informed")

    async def gathered():
        await asyncio.gather(undo())

    async def coroutine():
        try:
            await wf.step(refuse)
        except Exception:
            await wf.finish(undo() if style == "awaited" else gathered())
            raise

    test = InlineRun(crash=True)
    test.cancel(after=1)
    with pytest.raises(TaskCancelled):
        test.run(App().workflow(coroutine))
    assert test.keys == {"refunded": b"1", "informed": b"1"}


async def test_one_resume_retries_all_parallel_steps_that_have_failed(app):
    is_down = True

    def send(number):
        assert not is_down
        return number

    @app.workflow
    async def fan():
        return await asyncio.gather(*[once(send, number) for number in range(8)])

    async with working(app):
        handle = await app.submit(fan)
        await fails(handle)
        is_down = False
        await handle.retry()
        assert await handle.result(SECONDS) == list(range(8))


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_resuming_a_cancelled_run_resumes_its_own_child_only(app, is_replaced):
    @app.workflow
    async def kid():
        return await wf.wait_for("go")

    @app.workflow
    async def parent():
        return await (await wf.child(kid.using(id="kid"))).result()

    async with working(app):
        handle = await app.submit(parent)
        child = app.handle("kid")
        await suspended(handle, "child")
        await suspended(child)
        await handle.cancel()
        await fails(handle, TaskCancelled)
        await fails(child, TaskCancelled)
        if is_replaced:
            await app.submit(kid.using(id="kid"))
        await handle.retry()
        if is_replaced:
            await fails(handle, match="another task has taken its id")
        else:
            await suspended(child)
            await child.signal("go", 1)
            assert await handle.result(SECONDS) == 1


async def test_patched_is_false_in_a_branch_of_a_run_that_was_resumed(app):
    is_down = True
    is_new = False

    def first():
        assert not is_down

    @app.workflow
    async def job():
        async def pay():
            await wf.step(count, "new" if is_new and await wf.patched("v2") else "old")

        async def other():
            await wf.sleep(0.01)
            await wf.wait_for("go")

        await once(first)
        await asyncio.gather(pay(), other())

    async with working(app):
        handle = await app.submit(job)
        await fails(handle)
        is_down = False
        await handle.retry()
        await suspended(handle, "go")
        is_new = True
        await handle.signal("go")
        await handle.result(SECONDS)
    assert [await counted(app, "old"), await counted(app, "new")] == [1, 0]


@dataclass
class Reserve:
    order: int


@dataclass
class Release:
    order: int


@dataclass
class Connection:
    token: str = ""

    def send(self, command=None):
        self.token = "fetched"
        return count(type(command).__name__)


async def test_class_of_an_argument_counts_and_the_state_of_an_object_does_not(app):
    commands = [Reserve(7)]
    connection = Connection()

    @app.workflow
    async def job():
        names = [await wf.step(connection.send, command) for command in commands]
        await wf.wait_for("go")
        return names

    async with working(app):
        handle = await app.submit(job)
        await suspended(handle)
        commands[0] = Release(7)
        await handle.signal("go")
        await fails(handle, match="went astray")
        commands[0] = Reserve(7)
        await handle.retry()
        assert await handle.result(SECONDS) == ["Reserve"]
    assert [await counted(app, "Release"), await counted(app, "Reserve")] == [0, 1]


async def test_resume_does_not_retry_a_parallel_failure_that_was_handled(app):
    is_down = True

    def flaky(name):
        assert not is_down
        count(name)

    @app.workflow
    async def job():
        stock, card = await asyncio.gather(once(flaky, "stock"), once(flaky, "card"), return_exceptions=True)
        if card:
            await wf.step(count, "invoice")
        if stock:
            raise stock

    async with working(app):
        handle = await app.submit(job)
        await fails(handle)
        is_down = False
        await handle.retry(confirmed=True)
        await handle.result(SECONDS)
    assert [await counted(app, key) for key in ("stock", "card", "invoice")] == [1, 0, 1]


async def test_cancellation_survives_continue_as_new_with_a_branch_left_behind(app):
    async def bill():
        count("billed")
        await app.handle(current().id).cancel()

    @app.workflow
    async def loop(month: int):
        stop = asyncio.create_task(wf.wait_for("stop"))
        await wf.sleep(0.01)
        await wf.step(bill)
        if month < 3 and not stop.done():
            wf.continue_as_new(month + 1)

    async with working(app):
        await fails(await app.submit(loop, 1), TaskCancelled)
    assert await counted(app, "billed") == 1


async def test_calls_that_only_their_order_would_tell_apart_are_refused(app):
    @app.workflow
    async def objects():
        for connection in (Connection(), Connection()):
            await wf.step(connection.send)

    @app.workflow
    async def clock():
        await wf.sleep(await wf.now("start"))

    for function, text in ((objects, "different functions or objects"), (clock, "name")):
        with pytest.raises(TaskFailed, match=text):
            await InlineRun().arun(function)


async def test_replay_lets_nested_branches_finish_before_the_next_event(app):
    async def nested(depth):
        return await (asyncio.gather(nested(depth - 1)) if depth else wf.wait_for("first"))

    @app.workflow
    async def race():
        first = asyncio.create_task(nested(20))
        await wf.wait_for("second")
        await wf.step(count, "in time" if first.done() else "late")
        await wf.wait_for("go")

    async with working(app):
        handle = await app.submit(race)
        await suspended(handle)
        await handle.signal("first")
        await suspended(handle)
        await app.client.txn(then=[txn.signal(handle.id, "second"), txn.signal(handle.id, "go")])
        await handle.result(SECONDS)
    assert [await counted(app, "in time"), await counted(app, "late")] == [1, 0]


@pytest.mark.parametrize("names", [["add", "remove"], ["remove", "add"]])
async def test_competing_waits_get_early_signals_in_order_and_lose_none(app, names):
    @app.workflow
    async def loop(seen: list[str]):
        if len(seen) == 2:
            return seen
        waits = {asyncio.create_task(wf.wait_for(name)): name for name in ("add", "remove")}
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        wf.continue_as_new(seen + [waits[one] for one in done])

    handle = await app.submit(loop, [])
    await app.client.txn(then=[txn.signal(handle.id, name) for name in names])
    async with working(app):
        assert await handle.result(SECONDS) == names
    assert await kinds(handle) == ["continued"]


async def test_steps_of_a_failure_handler_see_the_failure(app):
    def note():
        current().put("noted", current().failure.id)

    @app.workflow
    async def handler():
        await wf.step(note)

    broken = app.task(on_failure=handler)(refuse)
    async with working(app):
        await app.submit(broken.using(id="broken"))
        await until(lambda: read_note(app))


async def read_note(app):
    return (await app.client.get("noted")).value == b"broken"
