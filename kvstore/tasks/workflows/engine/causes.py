"""Traces the exception that fails a workflow run back to the entries of its journal.

    try:
        await step(reserve)    # entry 1
        await step(charge)     # entry 2 holds an error: the *cause*
    except Exception:
        await step(release)    # entry 3 undoes earlier work: *compensation*
        raise

If somebody resumes the failed run, it ignores entry 2, so `charge` runs again. It need not repeat the call of entry 3.

The start of a child counts as a step here. So does a step that fails in a handler, since it may have had its effect.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple, final

from kvstore.tasks.attempt.outcome import leaves


class ReturnedStep(NamedTuple):
    entry_number: int
    is_handling_error: bool  # it was called while an exception was being handled
    is_root: bool  # the workflow's function called it directly, not in an asyncio task of its own
    is_child: bool  # a child may only announce a failure, so it does not show that the run has recovered

    @property
    def is_main_work(self) -> bool:
        return self.is_root and not self.is_handling_error and not self.is_child

    @property
    def may_compensate(self) -> bool:
        """Whether the step is compensation if it follows the cause. Parallel tasks may just be finishing their work."""
        return self.is_root or self.is_handling_error


class _Cause(NamedTuple):
    error: BaseException  # kept alive, so that no other object gets its id
    entry_numbers: list[int]  # the numbers of the journal entries that caused the error
    steps_before: int  # how many steps had returned when the error was raised


@final
class Causes:
    """Knows the entries from which the exceptions of a run come, and the steps that have followed them."""

    def __init__(self) -> None:
        self._steps: list[ReturnedStep] = []  # in the order of delivery, which is normally that of the entries
        self._causes: dict[int, _Cause] = {}  # by the id of the exception

    def note_return(self, step: ReturnedStep) -> None:
        self._steps.append(step)

    def blame(self, error: Exception, entry_numbers: list[int]) -> Exception:
        """Note that these entries have caused the error. Returns the error, for the caller to raise."""
        self._causes[id(error)] = _Cause(error, entry_numbers, len(self._steps))
        return error

    def blame_timer(self, error: Exception, entry_numbers: list[int]) -> None:
        """Note the entries of an asyncio timer as the cause of each `TimeoutError` in the error that has none yet."""
        if not entry_numbers:
            return
        for leaf in leaves(error):
            is_timeout = any(isinstance(link, TimeoutError) for link in _chain(leaf))
            if is_timeout and self._find(leaf) is None:
                fired_at = entry_numbers[-1]
                steps_before = bisect_left(self._steps, fired_at, key=lambda step: step.entry_number)
                self._causes[id(leaf)] = _Cause(leaf, entry_numbers, steps_before)

    def entries(self, error: BaseException) -> set[int]:
        """Return the entries that have caused the error. If it has none, follow its `__cause__` or `__context__`."""
        return {number for cause in self._find_all(error) for number in cause.entry_numbers}

    def first_compensation(self, error: BaseException) -> int:
        """Return the entry number of the first step that compensated for the function's final error, or 0."""
        causes = self._find_all(error)
        if causes:
            later_steps = self._steps[min(cause.steps_before for cause in causes) :]
        else:  # the function has raised by itself, some time after its last ordinary step
            later_steps = [step for step in self._steps_after_main_work() if step.is_handling_error]
        return min([step.entry_number for step in later_steps if step.may_compensate], default=0)

    def _steps_after_main_work(self) -> list[ReturnedStep]:
        start = 0
        for index, step in enumerate(self._steps):
            if step.is_main_work:
                start = index + 1
        return self._steps[start:]

    def _find_all(self, error: BaseException) -> list[_Cause]:
        """Return the known cause of an exception, or those of all members of an exception group."""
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
