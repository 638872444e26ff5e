"""Keeps the background loop from crashing a program that exits.

At exit, Python terminates a daemon thread when the thread next acquires the GIL. uvloop acquires it in a way that
crashes once the interpreter has been destroyed, so a timer or a response in the last moments of the process would cause
a segmentation fault. The loop's thread is therefore parked (blocked on a lock) before that. Stopping the loop instead
would let the garbage collector destroy its pending tasks, with a warning for each.
"""

import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, final

PARK_SECONDS_MAX: Final = 1.0  # maximum time to wait at exit for the loop's thread to park


@final
class Parking:
    """Blocks the loop's thread at exit, but only after the last `atexit` handler, since handlers may use a client."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.parked_by: int | None = None  # the ID of the thread that parked the loop at exit
        self._loop = loop
        self._resumed = threading.Event()
        if not isinstance(loop, asyncio.BaseEventLoop):  # asyncio's own loops are safe
            # `id` is a dummy handler. `atexit` frees its argument after all handlers have run, and `_Trigger.__del__`
            # then blocks the loop's thread.
            atexit.register(id, _Trigger(self))

    def park(self) -> None:
        parked = threading.Event()
        resumed = threading.Event()

        def wait() -> None:
            parked.set()
            resumed.wait()

        self.parked_by = threading.get_ident()
        self._resumed = resumed
        self._loop.call_soon_threadsafe(wait)
        parked.wait(PARK_SECONDS_MAX)

    @contextmanager
    def lifted(self) -> Iterator[None]:
        """Unblock the loop's thread during the `with` block, for a destructor that uses a client at exit."""
        self.parked_by = None
        self._resumed.set()
        try:
            yield
        finally:
            self.park()


@final
class _Trigger:
    """Parks the loop's thread when `atexit` frees this object."""

    def __init__(self, parking: Parking) -> None:
        self._parking = parking
        self._process = os.getpid()

    def __del__(self) -> None:
        # At exit, the interpreter calls this method directly, so there is no caller frame. A caller frame means that a
        # library is clearing the `atexit` handlers while the program keeps running.
        has_caller = sys._getframe().f_back is not None
        if self._process == os.getpid() and not has_caller:  # a forked child lacks the loop's thread
            self._parking.park()
