"""Stops whatever a workflow run is still doing when it leaves a worker's memory."""

import asyncio
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import Final

from kvstore.common import timeouts
from kvstore.tasks.workflows.engine.actions import Actions
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.loop.event_loop import RunLoop

CLOSE_SECONDS: Final = 2.0  # the time that an interrupted function has to return
CLOSE_ROUNDS: Final = 100  # how often to cancel a function that catches the cancellation and waits again


async def shut_down(loop: RunLoop, actions: Actions, requests: Iterable[EntryRequest]) -> None:
    """Cancel a run's steps, its writes, its waits for journal entries and its asyncio tasks, and close its loop."""
    unfinished = [task for task in (*actions.steps.running, *actions.writes.running) if not task.done()]
    for task in unfinished:
        task.cancel()
    for request in requests:
        request.interrupt = None  # otherwise `cancel` would record the interruption in the journal
        request.cancel()

    # Most runs have nothing left to wait for, and save the cost of a timer.
    may_take_time = unfinished or loop.branches.live
    time_limit = timeouts.timeout(CLOSE_SECONDS) if may_take_time else nullcontext()
    try:
        with suppress(TimeoutError):
            async with time_limit:
                await _cancel_branches(loop)
                if unfinished:
                    await asyncio.wait(unfinished)
    finally:
        loop.close()


async def _cancel_branches(loop: RunLoop) -> None:
    """Cancel the asyncio tasks of the workflow's function, and let them run until they have ended."""
    for _ in range(CLOSE_ROUNDS):
        loop.cancel_all()
        loop.run_ready()
        while loop.host_calls:  # calls that the tasks have passed to the worker's event loop
            await loop.finish_host_call()
            loop.run_ready()
        if not loop.branches.live:
            return
