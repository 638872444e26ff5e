"""The exceptions of workflows, and the form in which a journal keeps the exception of a step."""

import json
from contextlib import suppress
from typing import Any, Final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import MESSAGE_LENGTH_MAX, Failure
from kvstore.tasks.errors import TaskCancelled

VALUE_LENGTH_MAX: Final = 16 << 10  # an argument or attribute of an exception is not recorded if its JSON is longer


class Cancelled(TaskCancelled):
    """Raised once in a workflow whose run was cancelled. The workflow may still run steps, and should then re-raise."""


class StepFailed(Exception):
    """Stands in for the exception of a failed step if none of that exception's classes can be restored."""


class RunStopped(Exception):
    """Ends an attempt without the workflow's function noticing more than that it is interrupted."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.error)
        self.failure = failure


def dump_error(error: BaseException) -> bytes:
    """Encode the exception's classes, its message, and those of its arguments and attributes that are JSON data."""
    try:
        message = str(error)[:MESSAGE_LENGTH_MAX]
    except Exception:
        message = ""
    recorded = {
        "classes": [_name(kind) for kind in type(error).__mro__],
        "message": message,
        "args": error.args if _is_data(list(error.args)) else [message],
        "attributes": {name: value for name, value in vars(error).items() if name[:2] != "__" and _is_data(value)},
    }
    return json.dumps(recorded).encode()


def load_error(entry: JournalEntry) -> Exception:
    """Restore a recorded exception, as an instance of its most specific class that the program has loaded.

    No module is imported and no constructor runs, so a journal cannot make a worker run other code.
    """
    recorded, loaded = json.loads(entry.data), _exception_classes()
    error: Exception = StepFailed(f"{recorded['classes'][0]}: {recorded['message']}")
    for kind in [loaded[name] for name in recorded["classes"] if name in loaded]:
        with suppress(Exception):
            error = _restore(kind, recorded)
            break
    error.add_note(f"The step {entry.name} has failed:\n{entry.error.rstrip()}")
    return error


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
    members = {"__str__": lambda _: recorded["message"], "__module__": kind.__module__, "_is_restored": True}
    return make(type(kind.__name__, (kind,), members))


def _exception_classes() -> dict[str, type[Exception]]:
    found = Exception.__subclasses__()
    for kind in found:
        found += type.__subclasses__(kind)
    return {_name(kind): kind for kind in found if "_is_restored" not in vars(kind)}


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_data(value: object) -> bool:
    with suppress(Exception):
        text = json.dumps(value)
        return len(text) <= VALUE_LENGTH_MAX and bool(json.loads(text) == value)
    return False
