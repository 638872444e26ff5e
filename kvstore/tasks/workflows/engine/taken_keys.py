"""Records that a running step has read its idempotency key, so that new code cannot call it under another key.

    1  VALUE "steps in progress"    written when `charge` first reads its key
    2  STEP charge

Entry 1 is a *note*: it belongs to no operation, so it is not delivered, and the step goes on undisturbed. It puts the
step into the run's past in two ways. Its stamp covers the waiting calls, which workers of release 0.7 check too. Its
data names the running steps, which a replay must call even if the run has no fingerprints.
"""

import asyncio
import json
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import STOPPED
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.entries import NOTE, STEPS_IN_PROGRESS, Kind
from kvstore.tasks.workflows.run import Run

CHECK_SECONDS: Final = 1.0  # how often a waiting thread checks that the worker's event loop is alive
BLOCKED_SECONDS: Final = 10.0  # after this long without a response, that loop counts as blocked


def record_taken_key(run: Run, step_key: str, host: asyncio.AbstractEventLoop) -> None:
    """Write the note for the step with this journal key. Wait for it, unless called on `host`, the worker's loop."""
    if step_key in run.noted_keys:
        return
    if asyncio._get_running_loop() is host:
        _start_note(run, step_key)
    else:
        _wait_for_note(run, step_key, host)


def _wait_for_note(run: Run, step_key: str, host: asyncio.AbstractEventLoop) -> None:
    note: asyncio.Task[object] | None = None

    async def is_recorded() -> bool:
        nonlocal note
        note = note or _start_note(run, step_key)
        if note is not None:
            await asyncio.wait([note], timeout=CHECK_SECONDS)
        has_failed = note is not None and note.done() and (note.cancelled() or note.exception())
        if has_failed or run.is_closed:
            raise RunStopped(STOPPED)
        return note is None or note.done()

    if run.is_closed:  # its loop may be gone
        raise RunStopped(STOPPED)
    # A coroutine may block the loop until this thread ends or releases a lock. The thread then goes on as a coroutine
    # would, and the note follows.
    with suppress(TimeoutError):
        while not asyncio.run_coroutine_threadsafe(is_recorded(), host).result(CHECK_SECONDS + BLOCKED_SECONDS):
            pass


def _start_note(run: Run, step_key: str) -> asyncio.Task[object] | None:
    """Start the write as an action of its own, which an interruption of the step does not cancel."""
    if run.is_closed or step_key not in _unnoted_steps(run):
        return None
    return run.actions.start(partial(_write_note, run, step_key), run.actions.writes, copy_context())


async def _write_note(run: Run, step_key: str) -> None:
    async with run.note_lock:
        names = _unnoted_steps(run)
        if step_key not in names:  # the step has ended, or the note of a parallel step has covered it
            return
        data = json.dumps(names).encode()
        numbers = run.stamp.numbers()
        await run.journal.write(
            JournalEntry(kind=Kind.VALUE, key=NOTE, name=STEPS_IN_PROGRESS, data=data, numbers=numbers)
        )
        run.noted_keys.update(names)


def _unnoted_steps(run: Run) -> dict[str, str]:
    """Return the names of the running steps that no note has, by their keys."""
    running = (request.operation for request in run.deliveries.requests if request.is_running_step)
    return {step.key: step.name for step in running if step.key not in run.noted_keys}
