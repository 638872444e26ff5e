"""The exceptions of workflows, and how those of steps are restored from the journal."""

import json
from typing import Final

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.errors import TaskCancelled
from kvstore.tasks.workflows.error_records import restore_error

log = Logger(__name__)

UNDECIDED: Final = Failure("a dry run cannot tell how the function goes on")


class Cancelled(TaskCancelled):
    """Raised in each branch of a cancelled run, unless its workflow is strict: that gets `asyncio.CancelledError`.

    No further step starts, the running steps finish, and the unfinished children are cancelled. Then each branch gets
    `Cancelled`, whatever it waits for. To handle only failures, put `except Cancelled: raise` before `except
    Exception`. If the function catches the exception and returns, the run is completed.

    - A running step is not interrupted, and its `current().is_cancelled` stays False.

    - The worker's log names the steps that the cancellation has kept from running, and so do the entries `cancelling`
    and `failed`.

    - A branch gets `Cancelled` also behind `shield`, and its parent branch follows when it has finished.

    - A run that catches `Cancelled` and continues as new is cancelled. To get the exception from
    `return_exceptions=True` is not to catch it: the next operation raises it.

    - A branch that has caught `Cancelled` and comes back to its work, as a loop does, gets it again. So an `except
    Exception` in a loop runs in each remaining round. A loop that catches it 10,000 times is dead-lettered.

    - A cancellation does not interrupt cleanup, or the compensation of a failure. It waits for steps that are called in
    an `except` or `finally` block or at the end of a `with` block, with all their retries. Sleeps, waits and children
    in such a block get `Cancelled`. The worker warns, with the line, if the block was waiting for a child, or had an
    `await`, a step or a child left. Finish that work by hand.
    """


class ContinueAsNew(BaseException):
    """Carries the new arguments out of the function, past any `except Exception`."""

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload)
        self.payload = payload


def has_cancelled(error: BaseException) -> bool:
    return any(isinstance(leaf, Cancelled) for leaf in leaves(error))


class StepFailed(Exception):
    """Stands in for the exception of a failed step if none of that exception's classes can be restored."""


class RunStopped(Exception):
    """Ends an attempt with the given outcome. The workflow's function sees only an `asyncio.CancelledError`."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.error)
        self.failure = failure


def lost_parts(error: BaseException, entry: JournalEntry) -> tuple[str, ...]:
    """Name the parts of an exception that its journal entry has lost, and whose loss would go unnoticed.

    Reading a lost attribute normally raises `AttributeError`. But if the class defines an attribute of the same name,
    the reader silently gets the class's value.
    """
    dropped = vars(error).keys() - json.loads(entry.data)["attributes"].keys()
    public = [name for name in sorted(dropped) if not name.startswith("_")]
    lost = [name for name in public if hasattr(type(error), name)]
    if isinstance(error, ExceptionGroup):
        restored = restore_error(entry.data, StepFailed)
        if len(leaves(restored)) < len(leaves(error)):
            lost.append("exceptions")
    return tuple(lost)


def load_error(entry: JournalEntry) -> Exception:
    """Restore the exception of a failed step, and warn if its class cannot be restored."""
    error = restore_error(entry.data, StepFailed)
    raised = json.loads(entry.data)["classes"][0]  # the exception's own class comes before its bases
    restored_classes = [f"{kind.__module__}.{kind.__qualname__}" for kind in type(error).__mro__]
    if raised not in restored_classes:
        log_once(log, "a step's exception arrives as another class", raised=raised, arrives=type(error).__name__)
    error.add_note(f"The step {entry.name} has failed:\n{entry.error.rstrip()}")
    return error


def io_failure(what: str, line: str) -> Failure:
    """Return the failure for I/O outside a step. `what` is a phrase such as "uses the client's watch"."""
    return Failure(f"the workflow's function {what} at {line}; do I/O in a step", is_final=True)
