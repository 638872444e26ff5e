"""Sets up the user's program in a child process: its main module, its task functions and its process hooks.

Nothing is imported before the worker's first request, so that an error can be sent as the response to that request.
"""

import multiprocessing
import multiprocessing.spawn
import pickle
from contextlib import ExitStack
from typing import Any, final

from kvstore.tasks.app import App
from kvstore.tasks.attempt.log_context import label_records
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.hooks import around
from kvstore.tasks.processes.loading import Loader, LoadRequest
from kvstore.tasks.processes.messages import Setup


@final
class Program:
    """What a child process has loaded so far."""

    def __init__(self, setup: Setup) -> None:
        self.process_hooks = ExitStack()  # the caller closes this when the child exits
        self._setup = setup
        self._loader: Loader | None = None
        self._app: App | None = None
        self._functions: dict[str, TaskFunction[..., Any]] = {}  # by task name

    def load_function(self, request: LoadRequest) -> TaskFunction[..., Any]:
        if self._loader is None:
            setup = self._setup
            _prepare_process(setup)
            entry_point = pickle.loads(setup.entry_point)
            self._loader = Loader(entry_point, setup.hook_modules, is_worker_isolated=setup.is_worker_isolated)
        if request.name not in self._functions:
            self._functions[request.name] = self._loader.find(request)
        return self._functions[request.name]

    def enter_app_of(self, function: TaskFunction[..., Any]) -> App:
        """Return the app. The first call points it at the worker's cluster, and enters its process hooks."""
        if self._app is None:
            app = function.app or App()
            _check_hooks(app, self._setup)
            self._app = app
            self._app.endpoints = self._setup.endpoints
            self.process_hooks.enter_context(around(self._app.hooks.process))
        return self._app


def _prepare_process(setup: Setup) -> None:
    """Run the initializer, and reproduce the worker's main module as `multiprocessing` would."""
    label_records()
    if initializer := pickle.loads(setup.initializer):
        initializer()
    process: Any = multiprocessing.current_process()
    # If the main module starts a worker on import, this flag makes it fail instead of spawning recursively.
    process._inheriting = True
    multiprocessing.spawn.prepare(setup.preparation)
    del process._inheriting


def _check_hooks(app: App, setup: Setup) -> None:
    """The child has only the hooks that importing registers. The worker may have added others at run time."""
    if len(app.hooks.modules) < len(setup.hook_modules):
        raise RuntimeError("a child process lacks some of the app's hooks; register them when a module is imported")
