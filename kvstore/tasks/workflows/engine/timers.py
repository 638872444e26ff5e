"""Durable timers: the waits of a workflow that end at a given time, even if its worker has crashed in between.

    1  SLEEP, wait_ms=60000    the timer begins, and the cluster gives this entry its time
    2  TIMEOUT                 written a minute later, by whichever worker has the run then

A replay that finds both entries does not wait at all.
"""

import math
from collections.abc import Coroutine
from typing import Any

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import Run


def begin_asyncio_timer(run: Run, seconds: float, is_sleep: bool) -> Coroutine[Any, Any, None]:
    """Return a coroutine that ends when the timer of an `asyncio.sleep` or of a timeout fires.

    The operation begins at once, and not in the coroutine, because it is identified by the calling task and line.
    """
    wait_ms = _wait_ms(seconds)
    identifying_ms = wait_ms or 0  # a timer that never fires has no duration by which to recognise it
    operation = run.begin_operation("timer", "asyncio", identity=[is_sleep], variant=identifying_ms)

    async def wait_for_timer() -> None:
        start = await run.record(operation, Kind.SLEEP, lambda: {"wait_ms": wait_ms}, is_wait=True)
        if is_sleep:
            end = await end_of_wait(run, operation, start, reason="timer")
        else:
            end = await end_of_wait(run, operation, start, reason="timeout", restarts_on_resume=True)
        if not operation.is_handling_error:  # a timer in an exception handler has not caused that exception
            # If a `TimeoutError` now fails the run, resuming the run ignores these entries, and the timer restarts.
            operation.branch.last_timer_entries = [start.number, end.number]

    return wait_for_timer()


def _wait_ms(seconds: float) -> int | None:
    """Round a duration up to milliseconds. Returns None if it is so long that the timer never fires."""
    if 1000 * seconds <= DURATION_MS_MAX:
        return math.ceil(round(1000 * seconds, 3))  # a floating-point error must not add a millisecond
    return None


async def end_of_wait(
    run: Run,
    operation: Operation,
    start: JournalEntry,
    *,
    reason: str,
    signal: str = "",
    restarts_on_resume: bool = False,
) -> JournalEntry:
    """Return a TIMEOUT entry once `start.wait_ms` have passed, or the entry of the signal if that arrives earlier.

    reason: the text that the run shows while it is suspended.
    restarts_on_resume: the time counts anew when a failed run is resumed.
    """
    if not start.HasField("wait_ms"):  # the wait has no time limit
        return await run.receive(EntryRequest(operation, signal=signal, reason=reason, is_wait=True))

    start_ms = run.journal.timeout_start_ms(start) if restarts_on_resume else start.time_ms
    due_ms = start_ms + start.wait_ms
    return await run.record(operation, Kind.TIMEOUT, signal=signal, due_ms=due_ms, reason=reason, is_wait=True)
