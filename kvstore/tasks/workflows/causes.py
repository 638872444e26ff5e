"""Traces the exceptions of a run back to entries of its journal, which the run forgets if it is resumed."""

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple, final

from kvstore.tasks.attempt.outcome import leaves


class ReturnedStep(NamedTuple):
    number: int  # the number of the step's journal entry
    is_handling_error: bool  # it was called while an exception was being handled
    is_root: bool  # the workflow's function called it directly, not in an asyncio task of its own


class _Cause(NamedTuple):
    error: BaseException  # kept alive, so that no other object gets its id
    numbers: list[int]  # the numbers of the journal entries that caused the error
    steps_before: int  # how many steps had returned when the error was raised


@final
class Causes:
    """Knows the entries from which the exceptions of a run come, and the steps that have followed them."""

    def __init__(self) -> None:
        self.steps: list[ReturnedStep] = []
        self._causes: dict[int, _Cause] = {}  # by the id of the exception

    def add(self, error: Exception, numbers: list[int]) -> Exception:
        """Note that the error comes from these entries. If it fails the run, resuming the run forgets them."""
        self._causes[id(error)] = _Cause(error, numbers, len(self.steps))
        return error

    def add_timeouts(self, error: Exception, numbers: list[int]) -> None:
        """Note the entries of an asyncio timer as the cause of each `TimeoutError` in the error that has none yet."""
        if not numbers:
            return
        for leaf in leaves(error):
            is_timeout = any(isinstance(link, TimeoutError) for link in _chain(leaf))
            if is_timeout and self._find(leaf) is None:
                steps_before = bisect_left(self.steps, numbers[-1], key=lambda step: step.number)
                self._causes[id(leaf)] = _Cause(leaf, numbers, steps_before)

    def entries(self, error: BaseException) -> set[int]:
        """Return the entries that have caused the error. If it has none, follow its `__cause__` or `__context__`."""
        return {number for cause in self._find_all(error) for number in cause.numbers}

    def first_compensation(self, error: BaseException) -> int:
        """Return the entry number of the first step that compensated for the function's final error, or 0."""
        starts = [cause.steps_before for cause in self._find_all(error)]
        start = min(starts, default=self._end_of_work())
        numbers = [step.number for step in self.steps[start:] if step.is_handling_error or step.is_root]
        return min(numbers, default=0)

    def _end_of_work(self) -> int:
        """Return the index after the last step that the function's own branch has called outside of handlers."""
        end = 0
        for index, step in enumerate(self.steps):
            if step.is_root and not step.is_handling_error:
                end = index + 1
        return end

    def _find_all(self, error: BaseException) -> list[_Cause]:
        causes = map(self._find, leaves(error))
        return [cause for cause in causes if cause is not None]

    def _find(self, error: BaseException) -> _Cause | None:
        for link in _chain(error):
            if id(link) in self._causes:
                return self._causes[id(link)]
        return None


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the exception, its cause or context, and so on."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__cause__ or error.__context__
