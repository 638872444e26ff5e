"""Prevents two threads or asyncio tasks from iterating over one ordered subscription at the same time.

Both would receive the same changes. They would also share one offset, so each would acknowledge the other's unfinished
work.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, final

SHARED: Final = (
    "another thread or task is iterating over this ordered subscription, which delivers one change at a time; "
    "to share messages, use a consumer group"
)


@final
class LoopGuard:
    """Remembers which thread or task is iterating."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._owner: asyncio.Task[Any] | threading.Thread | None = None
        # A weak reference to the generator, which is freed when its `for` loop is left.
        self._generator_ref: Callable[[], object] = lambda: None

    def admit[G](self, generator: G, task: asyncio.Task[Any] | None = None) -> G:
        """Record that `task` (or this thread, if it is None) iterates with `generator`, and return `generator`.

        Raises RuntimeError if another task or thread is still iterating.
        """
        owner = task or threading.current_thread()
        with self._lock:
            if owner is not self._owner and self._is_reading():
                raise RuntimeError(SHARED)
            self._generator_ref = weakref.ref(generator)
            self._owner = owner
        return generator

    def _is_reading(self) -> bool:
        generator = self._generator_ref()
        # A plain generator has `gi_frame`, and an async one `ag_frame`. Either is None once the generator has ended.
        frame = getattr(generator, "gi_frame", None) or getattr(generator, "ag_frame", None)
        if self._owner is None or frame is None:
            return False
        if isinstance(self._owner, threading.Thread):
            return self._owner.is_alive()
        return not self._owner.done()
