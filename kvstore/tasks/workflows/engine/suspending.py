"""Suspends a workflow run that has to wait, and takes it up again in a later attempt.

A suspended run holds no worker. Its next attempt normally replays the whole journal. As a shortcut, the worker may keep
the run in its `RunCache`, and then reads only the new entries.
"""

from dataclasses import replace

from kvstore.pb.tasks_pb2 import Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.workflows.cache import RunCache
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import Store


def suspended_outcome(suspension: Suspension, *, is_leaving: bool = False) -> Failure:
    """Return what the worker reports for a suspended run. Any outcome without a result is a `Failure`."""
    return Failure(error="", is_released=True, is_leaving=is_leaving, suspension=suspension)


async def suspend(run: Run, attempt: Attempt, suspension: Suspension) -> Failure:
    """Cache or close the run. Returns the attempt's outcome, with the error of a step that awaits its retry."""
    suspension.unfit_signals = run.journal.unfit_signals
    cache: RunCache | None = attempt._run_cache
    if cache is not None and _may_stay_in_memory(attempt):
        await cache.keep(run)
    else:
        await run.close()

    outcome = suspended_outcome(suspension, is_leaving=attempt._is_stopping())
    step_failure = next(iter(run.step_failures.values()), None)
    if step_failure is None:
        return outcome
    return replace(outcome, step_error=step_failure.error, exception=step_failure.exception)


def _may_stay_in_memory(attempt: Attempt) -> bool:
    # The writes, tasks and conditions that the function has collected in `current()` belong to this attempt. Only a
    # full replay would collect them again for the next attempt.
    has_collected = any([attempt.operations, attempt.tasks, attempt.compares, attempt._reads])
    return not has_collected and not attempt._is_stopping()


async def take_cached(attempt: Attempt, user_function: object) -> Run | None:
    """Take the run out of the worker's cache and bring it up to date. Returns None if it needs a full replay."""
    cache: RunCache | None = attempt._run_cache
    run = None if cache is None else cache.take(attempt.id)
    if run is None:
        return None
    has_code_changed = run.function._body is not user_function
    if has_code_changed:
        await run.close()
        return None

    try:
        has_caught_up = await run.journal.load_more(Store(attempt))
    except BaseException:
        await run.close()
        raise
    if not has_caught_up:
        await run.close()
        return None
    run.enter_attempt(attempt)
    return run
