"""Ends a run whose function has returned or raised: writes its last entry, and decides what the worker reports.

- If the function returns, the task completes, and needs no further entry.
- If it calls `continue_as_new`, the run writes a CONTINUED entry, is suspended, and starts again at once.
- If it raises or was cancelled, the run writes a FAILED entry. It is not retried, but somebody may resume it.

The worker represents each outcome other than a result as a `Failure`, even an ordinary suspension.
"""

import asyncio
from typing import Any

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.change import Attempt
from kvstore.tasks.workflows.engine.suspending import suspended_outcome
from kvstore.tasks.workflows.errors import ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.run import Run

log = Logger(__name__)


async def finish(run: Run, attempt: Attempt) -> Any:
    """Return the result of a function that has ended, or write its last entry and raise."""
    journal = run.journal
    try:
        result = run.root.result()
    except BaseException as error:  # even `SystemExit` must end only this run
        payload = _continuation_payload(error)
        if payload is not None:
            outcome = await _continue_as_new(run, attempt, payload)
            raise RunStopped(outcome) from error
        attempt._failure = await _record_failure(run, error)  # the worker reports this in place of the exception
        raise
    attempt._received_signals = journal.received_signals  # the worker reports this with the result
    run.release()  # only frees memory sooner; after an error, the traceback refers to the run anyway
    return result


def _continuation_payload(error: BaseException) -> bytes | None:
    """Return the encoded arguments of `continue_as_new`, or None if anything else was raised."""
    errors = leaves(error)  # a `TaskGroup` wraps the exceptions of its tasks in a group
    payloads = [leaf.payload for leaf in errors if isinstance(leaf, ContinueAsNew)]
    return payloads[0] if len(payloads) == len(errors) else None


async def _record_failure(run: Run, error: BaseException) -> Failure:
    """Write the FAILED entry, and return the attempt's outcome."""
    failure = Failure.of(error)
    is_cancelled = all(_is_cancellation(run, leaf) for leaf in leaves(error))
    entry = JournalEntry(
        kind=Kind.FAILED,
        key="failed",
        error="" if is_cancelled else failure.summary,
        numbers=_entries_to_forget(run, error, is_cancelled=is_cancelled),
        compensated_from=run.causes.first_compensation(error),  # the first step that has undone earlier work
    )
    await run.journal.write(entry)
    _log_leftovers(run.journal, is_cancelled=is_cancelled)

    # A replay would raise the same error, so the run is not retried.
    return Failure(failure.error, failure.traceback, is_final=True, is_cancelled=is_cancelled, exception=error)


async def _continue_as_new(run: Run, attempt: Attempt, payload: bytes) -> Failure:
    """Write the CONTINUED entry, with the new arguments and the entries to delete. Returns the attempt's outcome."""
    if attempt.operations or attempt.tasks:
        problem = "what was written or submitted outside steps cannot commit before continue_as_new; do that in a step"
        return Failure(problem, is_final=True)

    journal = run.journal
    kept = _entries_to_keep(run)
    obsolete = [entry.number for entry in journal.entries if entry.number not in kept]
    await journal.write(JournalEntry(kind=Kind.CONTINUED, key="continued", data=payload, numbers=obsolete))
    due_at_once = Suspension(seen=0)  # the cluster wakes a run that has not seen all its entries
    return suspended_outcome(due_at_once)


def _entries_to_keep(run: Run) -> set[int]:
    """Return the entries that outlive `continue_as_new`: unread signals, cancel requests and the last `set_status`."""
    kept = {signal.number for signal in run.journal.unread_signals()}
    if not run.is_root_cancelled:  # a request counts until it has reached the function
        kept.update(run.journal.index.cancel_requests)
    status_number = run.status_number or _inherited_status(run.journal)
    if status_number is not None:
        kept.add(status_number)
    return kept


def _inherited_status(journal: Journal) -> int | None:
    """Return the number of the entry with the status from before the run last continued as new."""
    # The status is the only VALUE entry that outlives `continue_as_new`.
    values = [entry.number for entry in journal.entries if entry.kind == Kind.VALUE]
    return max([number for number in values if number < journal.continued.number], default=None)


def _is_cancellation(run: Run, error: BaseException) -> bool:
    return run.is_root_cancelled and isinstance(error, asyncio.CancelledError)


def _entries_to_forget(run: Run, error: BaseException, *, is_cancelled: bool) -> list[int]:
    """Return the entries that no longer count if the run is resumed, beginning with the causes of its error."""
    journal = run.journal
    causes = sorted(run.causes.entries(error))
    if is_cancelled and not causes:
        # The error names no entries, so the causes are the clients' CANCEL entries and the run's CANCELLING entry.
        cancelling_number = journal.index.cancelling_at
        causes = sorted([*journal.index.cancel_requests, cancelling_number])
    return causes + sorted(_unseen_failures(run).difference(causes))


def _unseen_failures(run: Run) -> set[int]:
    """Return the entries of the failures that never reached the function, as in the other tasks of a `gather`."""
    numbers = set()
    for entries in run.journal.undelivered.values():
        for entry in entries:
            if entry.error and entry.kind != Kind.FAILED:  # FAILED is an earlier end of the run, and not of a call
                numbers.add(entry.number)
    for late_error in run.loop.branches.late_errors:  # raised by asyncio tasks after the function had ended
        numbers.update(run.causes.entries(late_error))
    return numbers


def _log_leftovers(journal: Journal, *, is_cancelled: bool) -> None:
    if is_cancelled:
        unread = journal.unread_signals()
        if unread:
            log.info("workflow was cancelled with unread signals", task=journal.store.id, count=len(unread))
    elif journal.index.children:
        ids = list(journal.index.children.values())
        log.info("workflow failed, but its children go on", task=journal.store.id, ids=ids[:10])
