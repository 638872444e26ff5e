"""The cancellation of a workflow run with `strict=True`. It has three stages:

1. Requested: the journal has a CANCEL entry, which waits for its turn like any other entry.
2. Delivered: the function's asyncio task, `root`, is cancelled, so it gets a `CancelledError`.
3. Propagated: the run's children are cancelled, and a CANCELLING entry records that. Only then may the function start
   further steps and children to clean up. A child that started earlier would be cancelled with the others.
"""

from kvstore.tasks.workflows.strict.run import StrictRun


def pending_cancel_number(run: StrictRun) -> int | None:
    """Return the number of the CANCEL entry that has yet to be delivered, if there is one."""
    if run.is_cancelled or run.root.done():
        return None
    cancel_numbers = run.journal.index.cancel_requests
    return cancel_numbers[0] if cancel_numbers else None


def deliver_cancellation(run: StrictRun) -> None:
    cancel_number = run.journal.index.cancel_requests[0]
    run.is_cancelled = True
    run.replay.last_delivered = max(run.replay.last_delivered, cancel_number)
    run.is_root_cancelled = run.root.cancel()


def must_cancel_children(run: StrictRun) -> bool:
    """Whether the cancellation is delivered, but not yet propagated."""
    has_cancelling_entry = run.journal.index.cancelling_at != 0
    return run.is_cancelled and not has_cancelling_entry
