"""Prevents two threads or asyncio tasks from iterating over one ordered subscription at the same time.

Both would receive the same changes. They would also share one offset, so each would acknowledge the other's unfinished
work.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, TypeVar, final

G = TypeVar("G")

SHARED: Final = (
    "another thread or task is iterating over this ordered subscription, which delivers one change at a time; "
    "to share messages, use a consumer group"
)


@final
class LoopGuard:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._owner: asyncio.Task[Any] | threading.Thread | None = None
        # A weak reference to the generator, which is freed when its `for` loop is left.
        self._loop: Callable[[], object] = lambda: None

    def admit(self, loop: G, task: "asyncio.Task[Any] | None" = None) -> G:
        """Record that `task` (or this thread, if it is None) iterates with the generator `loop`, and return `loop`.

        Raises RuntimeError if another task or thread is still iterating.
        """
        owner = task or threading.current_thread()
        with self._lock:
            if owner is not self._owner and self._is_reading():
                raise RuntimeError(SHARED)
            self._owner, self._loop = owner, weakref.ref(loop)
        return loop

    def _is_reading(self) -> bool:
        loop = self._loop()
        owner = self._owner
        if owner is None or not (getattr(loop, "gi_frame", None) or getattr(loop, "ag_frame", None)):
            return False
        return owner.is_alive() if isinstance(owner, threading.Thread) else not owner.done()
