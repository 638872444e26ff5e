"""Runs with an eventful past: new code, resumes, reruns and cancellations, in virtual time on a stand-in cluster."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar

import pytest

from kvstore.tasks import NonRetryable
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.cache import RunCache
from tests.kvstore.tasks.workflows.histories import History, in_virtual_time
from tests.sim.properties.workflows.worlds import Kind


@in_virtual_time
async def test_a_resumed_branch_does_not_take_the_record_of_an_equal_step_of_another(history):
    numbers = itertools.count(1)
    broken = {"ann"}
    slot = []

    async def check(customer):
        if customer in broken:
            raise NonRetryable

    async def draw():
        return next(numbers)

    async def bill(customer):
        async with slot[-1]:
            await wf.step(check, customer)
            await wf.step(history.do, [customer, await wf.step(draw)])

    async def main():
        slot.append(asyncio.Semaphore())
        await asyncio.gather(bill("ann"), bill("bob"))
        return "billed"

    assert (await history.finish(main)).startswith("failed")
    broken.clear()
    history.append(Kind(kind=Kind.RESUME))
    assert (await history.outcome(), history.done) == ("billed", [["bob", 1], ["ann", 2]])


@in_virtual_time
async def test_a_step_that_has_timed_out_does_not_run_after_its_fallback_when_the_timeout_is_removed(history):
    def version(is_new):
        async def main():
            try:
                async with asyncio.timeout(None if is_new else 30):
                    await wf.step(history.do, "ship", 100)
            except TimeoutError:
                await wf.step(history.do, "courier")
            await wf.wait_for("go")

        return main

    assert "went astray" in await history.upgrade(version)
    assert history.done == ["ship", "courier"]


@in_virtual_time
async def test_an_added_timeout_does_not_take_the_record_of_a_sleep(history):
    def version(is_new):
        async def main():
            if is_new:
                async with asyncio.timeout(3600):
                    await wf.step(history.do, "added", 1)
            await asyncio.sleep(1)
            await wf.wait_for("go")
            return "finished"

        return main

    assert "went astray" in await history.upgrade(version)
    assert history.done == []


@pytest.mark.parametrize("pause", [wf.sleep, asyncio.sleep, lambda _: wf.wait_for("never")])
@in_virtual_time
async def test_a_loop_that_catches_errors_does_no_work_after_a_cancellation_in_its_first_pause(history, pause):
    async def main():
        for number in range(60):
            with suppress(Exception):
                await pause(10)
                await wf.step(history.do, number)
        return "finished"

    history.cancel_at = 5
    assert (await history.finish(main), history.done) == ("cancelled", [])


@in_virtual_time
async def test_a_timeout_begins_again_when_its_run_is_resumed(history):
    async def pay():
        await history.do("pay", 1)
        if len(history.done) == 1:
            raise NonRetryable

    async def main():
        async with asyncio.timeout(60):
            await wf.step(pay)
        return "paid"

    assert (await history.finish(main)).startswith("failed")
    await asyncio.sleep(3600)
    history.append(Kind(kind=Kind.RESUME))
    assert await history.outcome() == "paid"


@in_virtual_time
async def test_a_branch_that_computes_for_long_wins_against_a_step_in_every_replay(history):
    async def main():
        order = []

        async def compute():
            for _ in range(3000):
                await asyncio.sleep(0)
            order.append("computed")

        async def work():
            await wf.step(history.do, "step", 5)
            order.append("step")

        await asyncio.gather(compute(), work())
        await wf.step(history.do, order)
        await wf.wait_for("go")
        return order

    assert await history.upgrade(lambda is_new: main) == ["computed", "step"]


@in_virtual_time
async def test_a_rerun_leaves_alone_a_parallel_step_that_began_earlier(history):
    async def mail():
        await asyncio.sleep(1)
        await wf.step.using(name="mail")(history.do, "mail", 1)

    async def main():
        return await asyncio.gather(wf.step(history.do, "charge", 10), mail())

    await history.finish(main)
    history.append(Kind(kind=Kind.RESUME, numbers=[one.number for one in history.entries if one.name == "mail"]))
    await history.outcome()
    assert history.done == ["charge", "mail", "mail"]


@in_virtual_time
async def test_a_rerun_forgets_a_cancellation_that_came_after_its_step(history):
    async def main():
        with suppress(asyncio.CancelledError):
            await wf.step(history.do, "first")
            await wf.step(history.do, "second", 5)
        return "finished"

    history.cancel_at = 2
    await history.finish(main)
    history.cancel_at = 0
    history.append(Kind(kind=Kind.RESUME, numbers=[one.number for one in history.entries if one.kind == Kind.STEP]))
    assert (await history.outcome(), history.done) == ("finished", ["first", "second", "first", "second"])


@in_virtual_time
async def test_a_lock_that_runs_share_stops_them_without_compensation(history):
    lock = asyncio.Lock()
    others = [History(), History()]

    async def main():
        try:
            async with lock:
                await wf.step(history.do, "work", 1)
        except Exception:
            await wf.step(history.do, "refund")
        return "finished"

    first, *later = await asyncio.gather(*[one.finish(main) for one in (history, *others)])
    assert (first, history.done) == ("finished", ["work"])
    assert all("runs share" in outcome for outcome in later)
    await asyncio.gather(*[asyncio.wait_for(lock.acquire(), 1) for _ in range(2)], return_exceptions=True)
    assert lock._loop is history.loop  # it still works outside runs


@pytest.mark.parametrize("change", ["moved with other arguments", "renamed", "renamed in a loop"])
@in_virtual_time
async def test_a_changed_step_does_not_run_although_it_has_moved_or_its_result_steers(history, change):
    async def charge(number):
        history.done.append(number)
        return True

    def version(is_new):
        async def main():
            step = wf.step.using(name="new" if is_new and "renamed" in change else "charge")
            if is_new and "moved" in change:
                await wf.wait_for("go")
                await step(charge, 9)
            for number in range(3 if "loop" in change else 1):
                if not (is_new and "moved" in change) and not await step(charge, number):
                    return
            await wf.wait_for("go")

        return main

    assert "went astray" in await history.upgrade(version)
    assert history.done == ([0, 1, 2] if "loop" in change else [0])


@pytest.mark.parametrize("change", ["pause added", "pause removed", "in a task", "duration computed"])
@in_virtual_time
async def test_a_sleep_takes_only_its_own_record(history, change):
    def version(is_new):
        async def main():
            if change == ("pause added" if is_new else "pause removed"):
                await asyncio.sleep(0.1)
            if is_new and change == "pause removed":
                await asyncio.sleep(40 * 86400)
            elif is_new and change == "in a task":
                await asyncio.gather(asyncio.sleep(30 * 86400))
            else:
                await asyncio.sleep(86400 * (5 if is_new and change == "duration computed" else 30))
            return round(history.clock() / 86400)

        return main

    history.deploy(version(is_new=False))
    await history.until_waiting()
    await asyncio.sleep(0 if change == "pause removed" else 86400)
    assert "went astray" in await history.finish(version(is_new=True))


@pytest.mark.parametrize("shape", ["poller", "batch", "batches", "continuing"])
@in_virtual_time
async def test_a_handler_of_exceptions_does_not_swallow_a_cancellation(history, shape):
    async def main():
        for number in range(1000):
            try:
                if shape == "batches":
                    await asyncio.gather(wf.step(history.do, number, 1), return_exceptions=True)
                else:
                    await wf.step(history.do, number, 1)
            except Exception:
                if shape == "poller":
                    await wf.sleep(60)
                elif shape == "continuing":
                    wf.continue_as_new()
        await wf.step.using(name="last")(history.do, "complete")

    history.cancel_at = 2.5
    assert (await history.finish(main), history.done) == ("cancelled", [0, 1])
    assert history.clock() < 200


@in_virtual_time
async def test_a_run_in_memory_sees_the_variables_of_its_current_attempt(history):
    attempt = ContextVar("attempt")

    async def main():
        for number in range(60):
            await wf.step(history.do, number)
        await wf.wait_for("go")
        return attempt.get()

    history.cache = RunCache()
    history.deploy(main)
    attempt.set("first")
    waiting = asyncio.create_task(history.next_attempt())
    await asyncio.sleep(1)
    waiting.cancel()
    attempt.set("second")
    history.append(Kind(kind=Kind.SIGNAL, name="go"))
    assert "run" in history.cache._runs
    assert await history.outcome() == "second"


def test_a_function_that_catches_everything_does_not_spin_when_it_is_collected():
    async def stubborn():
        await asyncio.sleep(0)
        for _ in range(100):
            with suppress(BaseException):
                await wf.wait_for("go")
        return "has spun"

    coroutine = stubborn()
    coroutine.send(None)
    coroutine.send(None)
    with pytest.raises(RuntimeError, match="ignored GeneratorExit"):
        coroutine.close()
    with suppress(StopIteration):
        while True:
            coroutine.send(None)


@pytest.mark.parametrize("shape", ["last step", "catching loop", "with block", "equal step"])
@in_virtual_time
async def test_cleanup_runs_once_after_a_cancellation(history, shape):
    @asynccontextmanager
    async def locked():
        try:
            yield
        finally:
            await wf.step(history.do, "unlock")

    async def main():
        if shape == "with block":
            async with locked():
                await wf.step(history.do, "work", 5)
        elif shape == "equal step":
            try:
                await wf.step(history.do, "work", 5)
                await wf.step(history.do, "unlock")
            except asyncio.CancelledError:
                await wf.step(history.do, "unlock")
                await wf.sleep(5)
                raise
        else:
            try:
                for _ in range(5 if shape == "catching loop" else 1):
                    with suppress(Exception):
                        await wf.step(history.do, "work", 5)
            finally:
                await wf.step(history.do, "unlock")
        await wf.step(history.do, "more work")

    history.cancel_at = 2
    assert (await history.finish(main), history.done) == ("cancelled", ["work", "unlock"])


@in_virtual_time
async def test_compensation_may_pause_beside_a_branch_that_goes_on(history):
    async def heartbeat():
        for _ in range(5):
            with suppress(Exception):
                await wf.sleep(10)

    async def main():
        beating = asyncio.create_task(heartbeat())
        try:
            await wf.wait_for("never")
        except asyncio.CancelledError:
            for item in "abcd":
                await wf.step(history.do, item)
                await wf.sleep(5)
            await beating
            raise

    history.cancel_at = 2
    assert (await history.finish(main), history.done) == ("cancelled", list("abcd"))


@in_virtual_time
async def test_the_end_of_a_with_block_may_wait_for_a_task_that_a_step_has_started(history):
    class Session:
        def __init__(self):
            self.tasks = []

        async def open(self):
            self.tasks.append(asyncio.create_task(history.do("served", 5)))

        async def __aenter__(self):
            return self

        async def __aexit__(self, *_):
            for task in self.tasks:
                await task

    async def main():
        async with Session() as session:
            await wf.step(session.open)
        return history.clock() > 5

    assert await history.finish(main) is True


@pytest.mark.parametrize("sleep", [wf.sleep, asyncio.sleep])
@in_virtual_time
async def test_a_sleep_is_not_shortened_by_time_that_the_cluster_has_lost_before_it(history, sleep):
    lost = []
    history.clock = lambda: history.loop.time() + sum(lost)

    async def outage():
        del history.clock  # only the running attempt keeps that clock
        lost.append(90)

    async def main():
        await wf.step(outage)
        await sleep(60)
        return "awake"

    assert await history.finish(main) == "awake"
    start, end = history.entries[-2:]
    assert end.time_ms - start.time_ms >= start.wait_ms > 0
