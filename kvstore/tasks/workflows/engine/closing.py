"""Stops whatever a workflow run is still doing when it leaves a worker's memory."""

import asyncio
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import Final

from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.actions import Actions
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.event_loop import RunLoop

log = Logger(__name__)

CLOSE_SECONDS: Final = 2.0  # the time that an interrupted function has to return
RECORD_SECONDS: Final = 2.0  # the time to record the interrupted steps, so that an outage does not hold up a stop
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
    time_limit = asyncio.timeout(CLOSE_SECONDS) if may_take_time else nullcontext()
    try:
        with suppress(TimeoutError):
            async with time_limit:
                await _cancel_branches(loop)
                if unfinished:
                    await asyncio.wait(unfinished)
    finally:
        loop.close()


async def record_steps(journal: Journal, entries: Iterable[JournalEntry]) -> None:
    """Write the entries of interrupted steps, except for the steps that have a record by now."""

    async def record(entry: JournalEntry) -> None:
        if entry.key in journal.index.first_number_by_key:
            return
        try:
            async with asyncio.timeout(RECORD_SECONDS):
                await journal.write(entry)
        except TimeoutError, RunStopped, ClientError:
            log.warning("could not record an interrupted step", task=journal.store.id, step=entry.name)

    await asyncio.gather(*map(record, entries))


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
