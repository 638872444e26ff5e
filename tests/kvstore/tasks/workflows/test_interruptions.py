"""What suspends, stops and fails a run, and what the workflow's function notices of it."""

import asyncio
import os
import threading
import time
from contextlib import aclosing

import anyio.to_thread
import pytest

from kvstore.client.errors import Compensated
from kvstore.tasks import App, InvalidOption, Retry, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, kinds, once, suspended
from tests.support.waiting import until

pytestmark = pytest.mark.slow

isolated_app = App()


@isolated_app.workflow(isolated=True)
def in_child_process() -> list[int]:
    first = sync.step(os.getpid)
    sync.sleep(0.02)
    return [first, sync.wait_for("number")]


async def test_isolated_workflow_is_suspended_and_resumed(member):
    isolated_app.endpoints = member.address
    async with isolated_app, working(isolated_app):
        handle = await isolated_app.submit(in_child_process)
        await suspended(handle, "number")
        await handle.signal("number", 7)
        pid, number = await handle.result(SECONDS)
    assert (pid != os.getpid(), number) == (True, 7)


@pytest.mark.parametrize("is_async", [True, False])
async def test_suspension_runs_no_compensation_and_is_no_error_for_hooks(app, is_async):
    errors = []

    @app.around_task
    def hook(_function, _attempt):
        try:
            yield
        except BaseException as error:
            errors.append(error)
            raise

    async def coroutine():
        try:
            await wf.wait_for("go")
        except BaseException:
            await wf.step(count, "compensated")
            raise
        finally:
            await wf.step(count, "cleaned")

    def ordinary():
        try:
            sync.wait_for("go")
        except BaseException:
            sync.step(count, "compensated")
            raise
        finally:
            sync.step(count, "cleaned")

    order = app.workflow(coroutine if is_async else ordinary)
    async with working(app):
        handle = await app.submit(order)
        await suspended(handle)
        assert await kinds(handle) == ["wait"]
        await handle.signal("go")
        await handle.result(SECONDS)
    assert [await counted(app, "compensated"), await counted(app, "cleaned"), errors] == [0, 1, []]


def future_of_thread():
    future = asyncio.Future()
    threading.Timer(0.05, future.get_loop().call_soon_threadsafe, [future.set_result, None]).start()
    return future


async def gather_after_another_wait():
    future = future_of_thread()
    gathering = asyncio.gather(future)
    await asyncio.wait([future], timeout=0)
    await gathering


WAITS_FOR_THREAD = {
    "to_thread": lambda: asyncio.to_thread(time.sleep, 0.05),
    "anyio": lambda: anyio.to_thread.run_sync(time.sleep, 0.05),
    "await": future_of_thread,
    "wait": lambda: asyncio.wait([future_of_thread()]),
    "gather": lambda: asyncio.gather(future_of_thread()),
    "shield": lambda: asyncio.shield(future_of_thread()),
    "as_completed": lambda: next(asyncio.as_completed([future_of_thread()])),
    "nested": lambda: asyncio.shield(asyncio.gather(future_of_thread(), future_of_thread())),
    "twice": gather_after_another_wait,
}


@pytest.mark.parametrize("way", WAITS_FOR_THREAD)
async def test_run_is_not_suspended_while_a_branch_waits_for_a_thread(app, way):
    @app.workflow
    async def ask():
        async def request():
            await WAITS_FOR_THREAD[way]()
            await wf.step(count, "requested")

        async with asyncio.TaskGroup() as group:
            group.create_task(request())
            await wf.wait_for("answer")

    async with working(app):
        await suspended(await app.submit(ask), "answer")
    assert await counted(app, "requested") == 1


async def test_bare_futures_that_are_done_or_cancelled_do_not_keep_the_worker(app):
    @app.workflow
    async def ask():
        done = future_of_thread()
        abandoned = asyncio.Future()
        await asyncio.wait([done, abandoned], return_when=asyncio.FIRST_COMPLETED)
        abandoned.cancel()
        answer = asyncio.create_task(wf.wait_for("answer"))
        await asyncio.wait([done, answer])
        return answer.result()

    async with working(app):
        handle = await app.submit(ask)
        await suspended(handle, "answer")
        await handle.signal("answer", 3)
        assert await handle.result(SECONDS) == 3


async def test_branches_that_wait_for_each_other_are_suspended(app):
    @app.workflow
    async def relay():
        event = asyncio.Event()
        queue = asyncio.Queue()

        async def first():
            queue.put_nowait(await wf.wait_for("go"))
            event.set()

        tasks = [asyncio.create_task(one) for one in (first(), event.wait(), queue.get())]
        await asyncio.gather(asyncio.wait(tasks), *asyncio.as_completed(tasks))
        return tasks[2].result()

    async with working(app):
        handle = await app.submit(relay)
        await suspended(handle)
        await handle.signal("go", 3)
        assert await handle.result(SECONDS) == 3


async def test_stopped_worker_hands_the_run_over_and_its_step_commits_nothing(app):
    begun = threading.Event()
    release = threading.Event()
    left = threading.Event()

    def slow():
        current().increment("slow")
        begun.set()
        release.wait(SECONDS)

    @app.workflow
    def job():
        try:
            sync.step(count, "first")
            sync.step(slow)
        finally:
            left.set()

    async with working(app):
        handle = await app.submit(job)
        await until(begun.is_set)
    await until(left.is_set)
    release.set()
    async with working(app):
        await handle.result(SECONDS)
    assert [await counted(app, "first"), await counted(app, "slow")] == [1, 1]


async def test_each_branch_of_a_cancelled_run_finishes_its_compensation(app):
    @app.workflow
    async def trip():
        async def leg(name, steps):
            try:
                await wf.wait_for(name)
            except asyncio.CancelledError:
                for number in range(steps):
                    await wf.step(count, f"{name}{number}")
                raise

        await asyncio.gather(leg("a", 0), leg("b", 3))

    async with working(app):
        handle = await app.submit(trip)
        await suspended(handle)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    assert await counted(app, "b2") == 1


async def test_failed_compensation_dead_letters_the_run_and_is_what_resuming_retries(app):
    is_broken = True

    def refund():
        assert not is_broken
        count("refunded")

    @app.workflow
    async def order():
        try:
            await wf.wait_for("never")
        except asyncio.CancelledError:
            await once(refund)
            raise

    async with working(app):
        handle = await app.submit(order)
        await suspended(handle)
        await handle.cancel()
        with pytest.raises(TaskFailed, match="AssertionError"):
            await handle.result(SECONDS)
        is_broken = False
        with pytest.raises(Compensated):
            await handle.retry()
        await handle.retry(confirmed=True)
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    assert await counted(app, "refunded") == 1


async def test_signal_after_the_timeout_goes_to_the_next_wait_even_if_no_worker_was_there(app):
    @app.workflow
    async def order():
        try:
            return await wf.wait_for("paid", timeout=0.5)
        except TimeoutError:
            return ["late", await wf.wait_for("paid", timeout=0)]

    async def has_state(*states):
        return "wait" in await kinds(handle) and (await handle.info()).state in states

    await app.client.tasks.set_queue("default", rate=0.001)  # lets only the first attempt start
    handle = await app.submit(order)
    async with working(app):
        await until(lambda: has_state("waiting"))
        await handle.signal("paid", 1)
        await app.client.tasks.set_queue("default", rate=0)
        assert await handle.result(SECONDS) == ["late", 1]


async def test_step_can_time_out_ask_for_a_retry_and_exit(app):
    async def moody():
        if current().number == 1:
            await asyncio.Event().wait()
        if current().number == 2:
            raise Retry("busy", after=0.01)
        if current().number == 3:
            raise asyncio.CancelledError
        raise SystemExit(3)

    @app.workflow
    async def job():
        await wf.step.using(run_timeout=0.05, backoff=0)(moody)

    async with working(app):
        handle = await app.submit(job)
        with pytest.raises(TaskFailed, match="StepFailed: builtins.SystemExit: 3"):  # noqa: RUF043
            await handle.result(SECONDS)
    errors = [entry.error.splitlines()[-1] for entry in await handle.journal() if entry.kind == "retry"]
    assert errors == [
        "TimeoutError: the step took longer than 0.05 s",
        "kvstore.tasks.errors.Retry: busy",
        "asyncio.exceptions.CancelledError",
    ]


async def test_steps_that_cannot_be_told_apart_are_refused(app):
    def other(key):
        return key

    other.__qualname__ = "count"
    other.__module__ = "billing"

    @app.workflow
    async def job():
        for function, argument in ((lambda _: 1, 1), (count, object()), (job, 1)):
            with pytest.raises(InvalidOption):
                await wf.step(function, argument)
        await wf.step(count, "a")
        try:
            await wf.step(other, "a")
        except Exception:
            await wf.step(count, "compensated")

    async with working(app):
        with pytest.raises(TaskFailed, match="different functions or objects make the step count"):
            await (await app.submit(job)).result(SECONDS)
    assert await counted(app, "compensated") == 0


async def test_result_that_cannot_be_stored_fails_the_step_without_repeating_it(app):
    calls = []

    def make(kind):
        calls.append(kind)
        return object() if kind == "object" else "x" * (2 << 20)

    @app.workflow
    async def job():
        results = await asyncio.gather(wf.step(make, "object"), wf.step(make, "large"), return_exceptions=True)
        return [type(one).__name__ for one in results]

    async with working(app):
        assert await (await app.submit(job)).result(SECONDS) == ["NonRetryable", "RequestTooLarge"]
    assert sorted(calls) == ["large", "object"]


async def test_cancelled_run_gets_its_own_cancellation_and_not_that_of_its_child(app):
    idle = app.task(name="idle", queue="nobody")(lambda: None)

    @app.workflow
    async def parent():
        try:
            await (await wf.child(idle)).result()
        except asyncio.CancelledError:
            await wf.step(count, "compensated")
            raise

    async with working(app, queues=["default"]):
        handle = await app.submit(parent)
        await suspended(handle)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    assert await counted(app, "compensated") == 1


async def test_wait_inside_an_asynchronous_generator_suspends_the_run(app):
    async def answers():
        yield await wf.wait_for("answer")

    @app.workflow
    async def ask():
        return [answer async for answer in answers()]

    async with working(app):
        handle = await app.submit(ask)
        await suspended(handle)
        await handle.signal("answer", 42)
        assert await handle.result(SECONDS) == [42]


async def test_resumed_run_fails_again_if_its_child_cannot_be_resumed(app):
    broken = app.task(name="broken", retries=0)(lambda: 1 / 0)

    @app.workflow
    async def parent():
        await (await wf.child(broken.using(id="child"))).result()

    async with working(app):
        handle = await app.submit(parent)
        with pytest.raises(TaskFailed, match="ZeroDivisionError"):
            await handle.result(SECONDS)
        await app.handle("child").dismiss()
        await handle.retry()
        with pytest.raises(TaskFailed, match="cannot be resumed"):
            await handle.result(SECONDS)


async def test_suspects_run_side_by_side_once_they_have_made_progress(app):
    both = asyncio.Barrier(2)

    async def meet():
        await both.wait()

    @app.workflow
    async def job():
        await wf.step(count, "begun")
        await wf.step(meet)

    handles = [await app.submit(job) for _ in range(2)]
    for _ in range(2):  # lose two workers that hold both runs
        lease = (await app.client.lease_grant(60)).id
        async with aclosing(aiter(app.client.tasks.work(lease, ["default"], 2, reports_starts=True))) as stream:
            assert len((await anext(stream)).attempts) == 2
            await app.client.lease_revoke(lease)
    async with working(app):
        await asyncio.gather(*[handle.result(SECONDS) for handle in handles])
