"""Submitting tasks from blocking code, such as a Django or Flask view.

    jobs = SyncApp(app)                                   # the App whose functions the workers run
    handle = jobs.submit(thumbnail, "cat.png")
    print(handle.result(timeout=60))

Threads and forked processes can share a SyncApp.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any, Self, final

from kvstore.client.durations import Duration
from kvstore.client.fixed_settings import FixedSettings
from kvstore.client.sync.wrappers import Blocking, blocking
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import App
from kvstore.tasks.change import Transaction
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.handle import Handle

# Both classes wrap an asynchronous object, their target, which runs on an event loop in a background thread. They
# inherit `_reach()`, which returns that thread and the target. `thread.run(coroutine)` blocks until it has a result.


@final
class SyncHandle[R](Blocking[Handle[R]]):
    """The blocking form of `Handle`."""

    @property
    def id(self) -> str:
        return self._target.id

    @property
    def duplicate(self) -> bool:
        """Whether nothing was submitted, because a task with the same id or unique key existed."""
        return self._target.duplicate

    def result(self, timeout: Duration | None = None) -> R:
        """Wait up to `timeout` seconds for the task's result. Raises the same errors as `Handle.result`."""
        thread, handle = self._reach()
        return thread.run(handle.result(timeout))

    info = blocking(Handle.info)
    cancel = blocking(Handle.cancel)
    retry = blocking(Handle.retry)
    status = blocking(Handle.status)
    signal = blocking(Handle.signal)
    journal = blocking(Handle.journal)
    dismiss = blocking(Handle.dismiss)
    delete = blocking(Handle.delete)


@final
class SyncApp(Blocking[App], FixedSettings):
    """Submits an app's tasks from blocking code. It has the app's methods for submitting, without `await`.

    It starts the client's thread and opens its own connections on first use, and a `with` block closes the connections.
    Threads and forked processes can share it.
    """

    _settings_advice = "a SyncApp uses the settings of its App"

    def __init__(self, app: App) -> None:
        # A forked process calls `make` to get a target of its own.
        super().__init__(target=_with_own_connections(app), make=lambda: _with_own_connections(app))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        thread, app = self._reach()
        thread.clean_up(app.__aexit__(None, None, None))

    def submit[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> SyncHandle[R]:
        """Submit a task that calls the function with these arguments. The task is durable when this returns."""
        thread, app = self._reach()
        return _to_sync_handle(thread.run(app.submit(function, *args, **kwargs)))

    def submit_group[**P, R](
        self,
        tasks: Iterable[Task],
        function: TaskFunction[P, R],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> SyncHandle[R]:
        """Submit `tasks`, and a final task that calls `function` when all are done. See `App.submit_group`."""
        thread, app = self._reach()
        tasks = list(tasks)  # a generator may query a database, so it runs in the caller's thread
        return _to_sync_handle(thread.run(app.submit_group(tasks, function, *args, **kwargs)))

    schedule = blocking(App.schedule)
    sync_schedules = blocking(App.sync_schedules)

    def handle(self, id_: str) -> SyncHandle[Any]:
        """Return a handle for the task with this id."""
        _thread, app = self._reach()
        return _to_sync_handle(app.handle(id_))

    @contextmanager
    def transaction(self, *, must_commit: bool = True) -> Iterator[Transaction]:
        """Collect writes and tasks, and commit them atomically at the end of the block.

            with jobs.transaction() as change:
                change.put("orders/7", order)
                change.submit(send_invoice, 7)

        If the block raises an exception, nothing is committed. `must_commit` is as for `App.transaction`.
        """
        thread, app = self._reach()
        block = app.transaction(must_commit=must_commit)
        change = thread.run(block.__aenter__())
        try:
            yield change  # if the block raises, nothing is sent
        finally:
            change._close()
        thread.run(block.__aexit__(None, None, None))


def _with_own_connections(app: App) -> App:
    """Return a copy of the app whose connections can be closed without disturbing the app's other users."""
    own_app = copy(app)
    own_app._connections = app._connections.separate()
    return own_app


def _to_sync_handle[R](handle: Handle[R]) -> SyncHandle[R]:
    return SyncHandle(target=handle, make=lambda: handle)  # a forked process can go on with the same handle
