"""A run that an earlier release has recorded in lenient mode goes on as its code says, or stops without any effect."""

import asyncio

import pytest

from tests.kvstore.tasks.workflows.lenient_runs import RELEASES
from tests.kvstore.tasks.workflows.lenient_runs.resuming import resume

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
    "patched": (("done", ["end", "new True"]), ("done", ["end", "new True"])),
    "saga_in_fired_timeout": (FINISHES, ASTRAY),
    "cancelled_in_finally": (("cancelled", ["end"]), ("cancelled", ["end"])),
    "cancelled_in_handler": (ASTRAY, ("cancelled", ["confirm"])),
    "cancelled_during_step": (ASTRAY, ASTRAY),
    "cancellation_unseen": (("cancelled", []), ("cancelled", ["refund"])),
    "not_yet_cancelled": (("cancelled", []), ("cancelled", ["refund"])),
}
USE_ASYNCIO_TIMERS = ("asyncio_timers", "saga_in_fired_timeout")  # which release 0.2 did not record


@pytest.mark.parametrize("name", EXPECTED)
@pytest.mark.parametrize("release", RELEASES)
async def test_stored_run_goes_on_or_stops_without_an_effect(release, name):
    for handled, expected in zip(HANDLERS, EXPECTED[name], strict=True):
        run = await resume(release, name, handled)
        assert (run.end, run.steps) == (ASTRAY if release == "0.2" and name in USE_ASYNCIO_TIMERS else expected)
        assert run.repeated == []
        if run.end == "astray":
            assert run.written == []
