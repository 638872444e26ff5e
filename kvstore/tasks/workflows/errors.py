"""The exceptions of workflows, and the journal entries from which they come."""

import json
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, final

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.errors import TaskCancelled
from kvstore.tasks.workflows.error_records import restore_error

log = Logger(__name__)

UNDECIDED: Final = Failure("a dry run cannot tell how the function goes on")


class Cancelled(TaskCancelled):
    """Raised in each branch of a cancelled run, unless its workflow is strict: that gets `asyncio.CancelledError`."""


class ContinueAsNew(BaseException):
    """Carries the new arguments out of the function, past any `except Exception`."""


def has_cancelled(error: BaseException) -> bool:
    return any(isinstance(one, Cancelled) for one in leaves(error))


class StepFailed(Exception):
    """Stands in for the exception of a failed step if none of that exception's classes can be restored."""


class RunStopped(Exception):
    """Ends an attempt without the workflow's function noticing more than that it is interrupted."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.error)
        self.failure = failure


@final
class Causes:
    """Knows the entries from which the exceptions of a run come, and the steps that have followed them."""

    def __init__(self) -> None:
        # The steps that have returned: the entry's number, whether in a handler, and whether in the root branch.
        self.steps: list[tuple[int, bool, bool]] = []
        self._errors: dict[int, tuple[BaseException, list[int], int]] = {}  # by id: with the length of `steps` then

    def add(self, error: Exception, numbers: list[int]) -> Exception:
        """Note that the error comes from these entries. If it fails the run, resuming the run forgets them."""
        self._errors[id(error)] = error, numbers, len(self.steps)
        return error

    def add_timeouts(self, error: Exception, numbers: list[int]) -> None:
        """Take these entries of an asyncio timer for the cause of a `TimeoutError` that has no other."""
        for leaf in leaves(error) if numbers else ():
            if self._find(leaf) is None and any(isinstance(one, TimeoutError) for one in _chain(leaf)):
                self._errors[id(leaf)] = leaf, numbers, bisect_left(self.steps, (numbers[-1],))

    def _find(self, error: BaseException) -> tuple[BaseException, list[int], int] | None:
        return next((self._errors[id(one)] for one in _chain(error) if id(one) in self._errors), None)

    def entries(self, error: BaseException) -> set[int]:
        """Return the entries from which the error comes, or else the error during whose handling it was raised."""
        return {number for leaf in leaves(error) if (found := self._find(leaf)) for number in found[1]}

    def errors(self) -> list[BaseException]:
        return [error for error, _, _ in self._errors.values()]

    def first_compensation(self, error: BaseException) -> int:
        """Return the entry of the first step that has compensated for the error with which the function has ended."""
        known = [found[2] for leaf in leaves(error) if (found := self._find(leaf))]
        work = [at + 1 for at, (_, is_handling, is_root) in enumerate(self.steps) if is_root and not is_handling]
        following = self.steps[min(known) if known else max(work, default=0) :]
        return min([number for number, is_handling, is_root in following if is_handling or is_root], default=0)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__cause__ or error.__context__


def lost_parts(error: BaseException, entry: JournalEntry) -> tuple[str, ...]:
    """Name what the entry lacks of an exception, except for attributes whose use would raise `AttributeError`."""
    dropped = vars(error).keys() - json.loads(entry.data)["attributes"].keys()
    lost = [name for name in sorted(dropped) if name[:1] != "_" and hasattr(type(error), name)]
    if isinstance(error, ExceptionGroup) and len(leaves(restore_error(entry.data, StepFailed))) < len(leaves(error)):
        lost.append("exceptions")
    return tuple(lost)


def load_error(entry: JournalEntry) -> Exception:
    """Restore the exception of a failed step."""
    error = restore_error(entry.data, StepFailed)
    raised = json.loads(entry.data)["classes"][0]
    if all(raised != f"{one.__module__}.{one.__qualname__}" for one in type(error).__mro__):
        log_once(log, "a step's exception arrives as another class", raised=raised, arrives=type(error).__name__)
    error.add_note(f"The step {entry.name} has failed:\n{entry.error.rstrip()}")
    return error
