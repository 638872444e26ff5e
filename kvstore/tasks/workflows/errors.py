"""The exceptions of workflows, and the form in which a journal keeps the exception of a step."""

import json
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, final

from kvstore.client.tracebacks import MESSAGE_LENGTH_MAX
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.errors import TaskCancelled

VALUE_LENGTH_MAX: Final = 16 << 10  # an argument or attribute of an exception is not recorded if its JSON is longer
GROUP_DEPTH_MAX, GROUP_MEMBERS_MAX = 2, 10  # the part of an exception group that is recorded


UNDECIDED: Final = Failure("a dry run cannot tell how the function goes on")


class Cancelled(TaskCancelled):
    """Raised in each branch of a run that was cancelled. It may run steps to compensate, and should then re-raise."""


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


def dump_error(error: BaseException) -> bytes:
    """Encode the exception's classes, its message, and those of its arguments and attributes that are JSON data."""
    return json.dumps(_record(error, GROUP_DEPTH_MAX)).encode()


def _record(error: BaseException, depth: int) -> dict[str, Any]:
    try:
        message = str(error)[:MESSAGE_LENGTH_MAX]
    except Exception:
        message = ""
    recorded: dict[str, Any] = {
        "classes": [_name(kind) for kind in type(error).__mro__],
        "message": message,
        "args": error.args if _is_data(list(error.args)) else [message],
        "attributes": {name: value for name, value in vars(error).items() if name[:2] != "__" and _is_data(value)},
    }
    if isinstance(error, ExceptionGroup) and depth:
        recorded["group"] = [error.message, [_record(one, depth - 1) for one in error.exceptions[:GROUP_MEMBERS_MAX]]]
    return recorded


def load_error(entry: JournalEntry) -> Exception:
    """Restore a recorded exception, as an instance of all its classes that the program has loaded.

    No module is imported and no constructor runs, so a journal cannot make a worker run other code.
    """
    error = _load(json.loads(entry.data), _exception_classes())
    error.add_note(f"The step {entry.name} has failed:\n{entry.error.rstrip()}")
    return error


def _load(recorded: dict[str, Any], loaded: dict[str, list[type[Exception]]]) -> Exception:
    if "group" in recorded:
        message, members = recorded["group"]
        recorded = {**recorded, "args": [message, [_load(one, loaded) for one in members]]}
    # Classes that a library makes at run time may share their name, or be missing in this process.
    names, kinds = set(recorded["classes"]), []
    for name in filter(loaded.__contains__, recorded["classes"]):
        fitting = [one for one in loaded[name] if names.issuperset(map(_name, one.__mro__))]
        kinds += fitting[-1:] or [
            one for one in loaded[name][-1:] if getattr(sys.modules.get(one.__module__), one.__name__, None) is one
        ]
    bases = tuple(
        dict.fromkeys(one for one in kinds if not any(other is not one and issubclass(other, one) for other in kinds))
    )
    if len(bases) > 1:
        with suppress(Exception):
            return _restore(_subclass(bases, {}), recorded)
    for kind in kinds:
        with suppress(Exception):
            return _restore(kind, recorded)
    return StepFailed(f"{recorded['classes'][0]}: {recorded['message']}")


def _subclass(bases: tuple[type[Exception], ...], members: dict[str, Any]) -> type[Exception]:
    return type(bases[0].__name__, bases, {**members, "__module__": bases[0].__module__, "_is_restored": True})


def _restore(kind: type[Exception], recorded: dict[str, Any]) -> Exception:
    def make(kind: type[Exception]) -> Exception:
        error = kind.__new__(kind, *recorded["args"])
        error.args = tuple(recorded["args"])
        vars(error).update(recorded["attributes"])
        return error

    with suppress(Exception):
        if str(error := make(kind)) == recorded["message"]:
            return error
    # The class builds its message from something that was not recorded.
    return make(_subclass((kind,), {"__str__": lambda _: recorded["message"]}))


def _exception_classes() -> dict[str, list[type[Exception]]]:
    found, by_name = Exception.__subclasses__(), defaultdict(list)
    for kind in found:
        found += type.__subclasses__(kind)
        if "_is_restored" not in vars(kind):
            by_name[_name(kind)].append(kind)
    return by_name


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_data(value: object) -> bool:
    with suppress(Exception):
        text = json.dumps(value)
        return len(text) <= VALUE_LENGTH_MAX and bool(json.loads(text) == value)
    return False
