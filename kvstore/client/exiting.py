"""Keeps the background loop from crashing a program that exits.

Python ends a daemon thread when it next asks for the GIL. uvloop asks in a way that crashes once the interpreter has
been destroyed, so a timer or a response that came in the last moments of the process would be a segmentation fault.
The loop is therefore parked on a lock before that. Stopping it instead would let the garbage collector destroy its
pending tasks, with a warning for each.
"""

import asyncio
import atexit
import os
import sys
import threading
from typing import Final, final

PARK_SECONDS_MAX: Final = 1.0  # a callback that blocks the loop must not block the exit


def is_exiting() -> bool:
    """Return whether this thread is shutting Python down, and the background loop no longer runs."""
    return sys.is_finalizing() or (_Parker.has_parked and threading.current_thread() is threading.main_thread())


def park_at_exit(loop: asyncio.AbstractEventLoop) -> None:
    """Park the loop after the last `atexit` handler, since any handler may still use a client."""
    atexit.register(id, _Parker(loop))  # `atexit` releases the arguments when all handlers have run


@final
class _Parker:
    """Parks the loop when it is destroyed."""

    has_parked = False

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._process = os.getpid()

    def __del__(self) -> None:
        # A forked child lacks the loop's thread, and some libraries clear the handlers of a program that goes on.
        if self._process != os.getpid() or threading.main_thread().is_alive():
            return
        _Parker.has_parked = True
        parked = threading.Event()
        self._loop.call_soon_threadsafe(_park, parked)
        parked.wait(PARK_SECONDS_MAX)


def _park(parked: threading.Event) -> None:
    parked.set()
    threading.Event().wait()
