"""Tells Celery's own calls from those of the user's code.

Both use the same methods with the same arguments, and no signal marks the end of a task's body. So only the call stack
shows the difference.
"""

import sys
from collections.abc import Iterator
from itertools import pairwise
from types import FrameType
from typing import Final

TRACER: Final = "celery.app.trace"  # calls a task's body and hooks, and sends its callbacks and its successor
SENDING_MODULES: Final = frozenset({"celery.canvas", "celery.app.amqp"})
CONTINUING_FUNCTIONS: Final = frozenset(
    {
        ("celery.app.task", "retry"),
        ("celery.app.task", "replace"),
        # These send errbacks and the bodies of chords, with any result backend.
        ("celery.app.builtins", "unlock_chord"),
        ("celery.backends.base", "mark_as_done"),
        ("celery.backends.base", "mark_as_failure"),
        ("celery.backends.base", "mark_as_revoked"),
    }
)


def is_continuing_task() -> bool:
    """Whether Celery is sending a task's successor, callback, errback, chord body, retry or replacement."""
    for frame, caller in pairwise(_frames()):
        if (_module(frame), frame.f_code.co_name) in CONTINUING_FUNCTIONS:
            return True
        if _module(caller) == TRACER:
            return _module(frame) in SENDING_MODULES
    return False


def is_called_by_worker(backend: object) -> bool:
    """Whether Celery's own code in a worker's main process has called this backend."""
    for frame in _frames():
        if not _is_method_of(backend, frame):
            return _module(frame).startswith("celery.worker.")
    return False


def _is_method_of(owner: object, frame: FrameType) -> bool:
    return frame.f_code.co_varnames[:1] == ("self",) and frame.f_locals.get("self") is owner


def _frames() -> Iterator[FrameType]:
    """Yield the frames of the call stack, from this module's caller outwards."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
