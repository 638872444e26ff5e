"""Defers the sending of a task until the surrounding SQL transactions have committed.

If a callback of a commit raises, Django drops the later ones without a trace. To name their tasks, this module keeps
weak references to its callbacks. A rollback frees the callbacks that it discards, so their tasks are not named.
"""

import threading
import weakref
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final, final

from django.db import connections
from django.db.transaction import TransactionManagementError

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import Task

log = Logger(__name__)


class _Unsent(threading.local):
    """The deferred tasks of a thread, in the order of their calls. Each transaction belongs to one thread."""

    def __init__(self) -> None:
        self.numbers = count()
        self.tasks = weakref.WeakValueDictionary[int, "_DeferredTask"]()


_unsent: Final = _Unsent()


def defer_until_commit(message: Task, send: Callable[[], object]) -> bool:
    """Call `send` when each database that is in an atomic block has committed, and never if one rolls back.

    Returns False, and does nothing, outside a transaction. Raises in a manual one, whose commit Django does not report.
    """
    aliases = []
    for database in connections.all(initialized_only=True):
        if _is_manual(database):
            raise TransactionManagementError(
                f"a task cannot wait for the commit, because autocommit is off for the database {database.alias!r}; "
                "turn it on and use transaction.atomic, or set enqueue_on_commit to False"
            )
        if database.in_atomic_block:
            aliases.append(database.alias)
    if aliases:
        task = _DeferredTask(message, send)
        for alias in aliases:
            task.wait_for(alias)
    return bool(aliases)


def _is_manual(database: Any) -> bool:
    """Whether the program commits by itself. An atomic block in such a transaction is only a savepoint."""
    if database.in_atomic_block:
        return not database.commit_on_exit
    return database.connection is not None and not database.get_autocommit()


def is_deferred(id_: str) -> bool:
    """Return whether the task with this id waits for a transaction of this thread to commit."""
    return any(task._message.id == id_ and not task._is_rolled_back for task in _unsent.tasks.values())


def log_unsent(message: Task) -> None:
    """Log a task whose transaction has committed. Its arguments are left out, since they may be secret."""
    log.error("task not sent after the commit", task=message.id, name=message.name)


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
                    log_unsent(task._message)
            _unsent.tasks.clear()
            raise
