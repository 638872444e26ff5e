"""Defers the sending of a task until the surrounding SQL transactions have committed.

If a callback of a commit raises, Django drops the later ones without a trace. To name their tasks, this module keeps
weak references to its callbacks. A rollback frees the callbacks that it discards, so their tasks are not named.
"""

import threading
import weakref
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Final, final

from django.db import connections

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import Task

log = Logger(__name__)

LOGGED_BYTES_MAX: Final = 10_000  # of a task's arguments


class _Unsent(threading.local):
    """The deferred tasks of a thread, in the order of their calls. Each transaction belongs to one thread."""

    def __init__(self) -> None:
        self.numbers = count()
        self.tasks = weakref.WeakValueDictionary[int, "_DeferredTask"]()


_unsent: Final = _Unsent()


def defer_until_commit(message: Task, send: Callable[[], object]) -> bool:
    """Call `send` when each database that is in an atomic block has committed, and never if one rolls back.

    Returns False, and does nothing, outside an atomic block.
    """
    aliases = [database.alias for database in connections.all(initialized_only=True) if database.in_atomic_block]
    if aliases:
        task = _DeferredTask(message, send)
        for alias in aliases:
            task.wait_for(alias)
    return bool(aliases)


def log_unsent(message: Task, reason: str) -> None:
    """Log a task whose transaction has committed, with all that it takes to enqueue it again."""
    payload = message.payload[:LOGGED_BYTES_MAX].decode()
    log.error("task not sent after the commit", task=message.id, name=message.name, payload=payload, reason=reason)


@final
class _DeferredTask:
    def __init__(self, message: Task, send: Callable[[], object]) -> None:
        self._message = message
        self._send = send
        self._callbacks: dict[str, weakref.ref[Callable[[], None]]] = {}  # by the alias of each uncommitted database
        self._number = next(_unsent.numbers)
        _unsent.tasks[self._number] = self

    def wait_for(self, alias: str) -> None:
        callback: Callable[[], None] = partial(self._committed, alias)
        self._callbacks[alias] = weakref.ref(callback)
        connections[alias].on_commit(callback)

    @property
    def _is_rolled_back(self) -> bool:
        return any(callback() is None for callback in self._callbacks.values())

    def _committed(self, alias: str) -> None:
        self._callbacks.pop(alias, None)
        if self._callbacks:
            return
        _unsent.tasks.pop(self._number, None)
        try:
            self._send()
        except BaseException:
            for task in list(_unsent.tasks.values()):
                if not task._is_rolled_back:
                    log_unsent(task._message, reason=f"enqueuing the earlier task {self._message.id} has failed")
            _unsent.tasks.clear()
            raise
