"""The exceptions of workflows, and how those of steps are restored from the journal."""

import json
from typing import Final

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.workflows.error_records import restore_error

log = Logger(__name__)

UNDECIDED: Final = Failure("a dry run cannot tell how the function goes on")


class ContinueAsNew(BaseException):
    """Carries the new arguments out of the function, past any `except Exception`."""

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload)
        self.payload = payload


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
