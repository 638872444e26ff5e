"""Ends a run whose function has returned or raised: writes its last entry, and decides what the worker reports."""

import asyncio
from typing import Any

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.change import Attempt
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.errors import Cancelled, ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.run import Run

log = Logger(__name__)


async def finish(run: Run, attempt: Attempt) -> Any:
    """Return the result of a function that has ended, or write its last entry and raise."""
    journal = run.journal
    try:
        result = run.result()
    except BaseException as error:  # even `SystemExit` must end only this run
        await _close_journal(run, attempt, error)
        raise
    attempt._received_signals = journal.received_signals
    run.release()
    return result


async def _close_journal(run: Run, attempt: Attempt, error: BaseException) -> None:
    """Write the last entry of a function that has raised, and decide what the worker reports."""
    errors = leaves(error)
    if all(isinstance(leaf, ContinueAsNew) for leaf in errors):
        await _continue(run, attempt, payload=errors[0].args[0])
        due_at_once = Suspension(seen=0)  # the cluster wakes a run that has not seen all its entries
        raise RunStopped(Failure(error="", is_released=True, suspension=due_at_once))

    failure = Failure.of(error)
    is_cancelled = all(_is_cancellation(run, leaf) for leaf in errors)
    entry = JournalEntry(
        kind=Kind.FAILED,
        key="failed",
        error="" if is_cancelled else failure.summary,
        numbers=_entries_to_forget(run, error, is_cancelled=is_cancelled),
        data=run.closing_note.encode(),
        compensated_from=run.causes.first_compensation(error),
    )
    await run.journal.write(entry)
    _log_leftovers(run.journal, is_cancelled=is_cancelled)

    # A replay would raise the same error, so the run is not retried.
    attempt._failure = Failure(
        failure.error, failure.traceback, is_final=True, is_cancelled=is_cancelled, exception=error
    )


async def _continue(run: Run, attempt: Attempt, payload: bytes) -> None:
    """Write the CONTINUED entry, which has the new arguments and lists the entries to delete."""
    if attempt.operations or attempt.tasks:
        text = "continue_as_new discards what was written or submitted outside steps; do that in a step"
        log_once(log, text, workflow=run.function.name)

    journal = run.journal
    kept = {signal.number for signal in journal.unread_signals()}
    kept.add(run.status_number or _inherited_status(journal))
    kept.update(run.open_cancel_requests)
    obsolete = [entry.number for entry in journal.entries if entry.number not in kept]
    await journal.write(JournalEntry(kind=Kind.CONTINUED, key="continued", data=payload, numbers=obsolete))


def _inherited_status(journal: Journal) -> int:
    """Return the number of the entry with the status from before the run last continued as new, or 0."""
    # The status is the only VALUE entry that outlives `continue_as_new`.
    values = [entry.number for entry in journal.entries if entry.kind == Kind.VALUE]
    return max([number for number in values if number < journal.continued.number], default=0)


def _is_cancellation(run: Run, error: BaseException) -> bool:
    if isinstance(error, Cancelled):
        return True
    return run.is_root_cancelled and isinstance(error, asyncio.CancelledError)


def _entries_to_forget(run: Run, error: BaseException, *, is_cancelled: bool) -> list[int]:
    """Return the entries that no longer count if the run is resumed, beginning with the causes of its error."""
    journal = run.journal
    causes = sorted(run.causes.entries(error))
    if is_cancelled and not causes:
        causes = sorted([*journal.cancel_requests, journal.cancelling_at])

    # Resuming also retries the failures that the function has never seen, as in the other branches of a `gather`.
    unseen = set()
    for entries in journal.undelivered.values():
        for entry in entries:
            if entry.error and entry.kind != Kind.FAILED:
                unseen.add(entry.number)
    for late_error in run.loop.branches.late_errors:
        unseen.update(run.causes.entries(late_error))
    return causes + sorted(unseen.difference(causes))


def _log_leftovers(journal: Journal, *, is_cancelled: bool) -> None:
    if is_cancelled:
        unread = journal.unread_signals()
        if unread:
            log.info("workflow was cancelled with unread signals", task=journal.store.id, count=len(unread))
    elif journal.children:
        ids = list(journal.children.values())
        log.info("workflow failed, but its children go on", task=journal.store.id, ids=ids[:10])
