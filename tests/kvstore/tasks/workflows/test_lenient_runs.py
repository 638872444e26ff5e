"""A run that an earlier release has recorded in lenient mode goes on as its code says, or stops without any effect."""

import asyncio

import pytest

from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workflows.histories import in_virtual_time
from tests.kvstore.tasks.workflows.lenient_runs import RELEASES
from tests.kvstore.tasks.workflows.lenient_runs.resuming import resume, stored_runs
from tests.sim.properties.workflows.worlds import Kind

HANDLERS = (Exception, (Exception, asyncio.CancelledError))
ASTRAY = ("astray", [])
FINISHES = ("done", ["end"])
ORDINARY = (
    "values gather task_group sleeps signals race children continued plain_function resumed asyncio_timers "
    "guarded_change"
)
# How each run ends, and with which further steps: if its sagas catch `Exception`, and if they catch a cancellation too.
EXPECTED = {
    **dict.fromkeys(ORDINARY.split(), (FINISHES, FINISHES)),
    **dict.fromkeys(["added_step", "removed_step", "reordered_steps", "changed_sleep"], (ASTRAY, ASTRAY)),
    **dict.fromkeys(["patched", "handed_over_after_patch"], (("done", ["end", "new True"]),) * 2),
    "saga_in_fired_timeout": (FINISHES, ASTRAY),
    "cancelled_in_finally": (("cancelled", ["end"]), ("cancelled", ["end"])),
    "cancelled_in_handler": (ASTRAY, ("cancelled", ["confirm"])),
    "cancelled_in_two_branches": (ASTRAY, ASTRAY),
    "cancelled_beside_task": (ASTRAY, ASTRAY),  # or the task would ship after the refund
    "cancelled_during_step": (ASTRAY, ASTRAY),
    "cancellation_unseen": (("cancelled", []), ("cancelled", ["refund"])),
    "not_yet_cancelled": (("cancelled", []), ("cancelled", ["refund"])),
}
# Release 0.2 did not record the timers of asyncio, and its stopping worker went on with a run until that waited.
EXPECTED_OF_0_2 = EXPECTED | {
    "asyncio_timers": (ASTRAY, ASTRAY),
    "saga_in_fired_timeout": (ASTRAY, ASTRAY),
    "handed_over_after_patch": (FINISHES, FINISHES),
}


@pytest.mark.parametrize("name", EXPECTED)
@pytest.mark.parametrize("release", RELEASES)
async def test_stored_run_goes_on_or_stops_without_an_effect(release, name):
    ends = (EXPECTED_OF_0_2 if release == "0.2" else EXPECTED)[name]
    for handled, expected in zip(HANDLERS, ends, strict=True):
        run = await resume(release, name, handled)
        assert (run.end, run.steps) == expected
        assert run.repeated == []
        if run.end == "astray":
            assert run.written == []
            assert "Workers of 0.7 can finish it" in run.error


def test_each_stored_run_has_an_expectation():
    assert [runs.keys() for runs in stored_runs().values()] == [EXPECTED.keys()] * len(RELEASES)


def order(history):
    async def ship():
        await wf.wait_for("packed")
        await wf.step(history.do, "ship")

    async def main():
        shipping = asyncio.create_task(ship())
        try:
            await wf.wait_for("delivered")
        except asyncio.CancelledError:
            shipping.cancel()
            await wf.step(history.do, "refund")
            raise

    return main


@pytest.mark.parametrize("point", ["before", "after"])
@in_virtual_time
async def test_run_that_todays_code_has_begun_to_cancel_survives_a_crash(history, point):
    history.deploy(order(history))
    await history.until_waiting()
    history.remove_stamps()
    history.append(Kind(kind=Kind.CANCEL))
    crashes = [(point, "cancelling", Kind.CANCELLING)]
    history.fault = lambda at: at in crashes and bool(crashes.pop())
    assert (await history.outcome(), history.done, crashes) == ("cancelled", ["refund"], [])


@in_virtual_time
async def test_run_stops_if_lenient_code_has_crashed_before_it_recorded_any_compensation(history):
    async def main():
        try:
            await wf.wait_for("delivered")
        except Exception:
            await wf.step(history.do, "refund")

    history.deploy(main)
    await history.until_waiting()
    history.remove_stamps()
    history.append(Kind(kind=Kind.CANCEL))
    history.append(Kind(kind=Kind.CANCELLING, key="cancelling"))
    assert "its cancellation has begun" in await history.outcome()


@in_virtual_time
async def test_patch_in_a_branch_that_lenient_code_has_finished_takes_the_old_path(history):
    def version(is_new):
        async def confirm():
            await wf.wait_for("confirmed")
            if is_new and await wf.patched("notify"):
                await wf.step(history.do, "notify")

        async def main():
            await asyncio.gather(confirm(), wf.wait_for("go"))
            await wf.sleep(1)
            return "finished"

        return main

    history.signals = {"confirmed": 5}
    history.deploy(version(is_new=False))
    await history.until_waiting()
    history.remove_stamps()
    history.signals = {}
    assert (await history.finish(version(is_new=True)), history.done) == ("finished", [])
