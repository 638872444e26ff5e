"""Finds a task function in a child process, which has none of its worker's objects."""

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, final

from kvstore.client.logs import Logger
from kvstore.tasks.app import App
from kvstore.tasks.function import TaskFunction

log = Logger(__name__)


def import_app(module: str, variable: str) -> App:
    """The entry point of `kvstore worker MODULE:VARIABLE`."""
    app: App = getattr(importlib.import_module(module), variable)
    return app


@dataclass(frozen=True, slots=True)
class Load:
    """Asks a child to load a task function."""

    name: str
    module: str
    qualified_name: str
    is_isolated: bool  # the function itself asks for a child process, and so its author has made it importable

    @staticmethod
    def of(function: TaskFunction[..., Any]) -> "Load":
        inner = function.function
        module = inner.__module__
        qualified_name = getattr(inner, "__qualname__", function.name)
        # A `partial` cannot be imported by name. Instead, the child imports the wrapped function's module, and looks
        # there for the app that registered the task.
        if isinstance(inner, partial) and module == "functools":
            module = getattr(inner.func, "__module__", None) or module
            qualified_name = f"app with {function.name!r}"
        return Load(function.name, module, qualified_name, function.isolated)


@final
class Loader:
    """Takes functions from the app that the worker's entry point returns.

    A `Worker` inside a program may have no entry point, and an entry point may not work twice, as when it binds a port.
    Then a function is imported from its own module.
    """

    def __init__(self, entry_point: Callable[[], App] | None, hook_modules: Sequence[str]) -> None:
        self._hook_modules = hook_modules
        self._app: App | None = None
        self._error: BaseException | None = None
        if entry_point is not None:
            try:
                self._app = entry_point()
            except (Exception, SystemExit) as error:
                self._error = error
                log.warning("a child process could not load the app; move start-up code to a hook", error=repr(error))

    def find(self, load: Load) -> TaskFunction[..., Any]:
        if self._app is not None and load.name in self._app.functions:
            for module in self._hook_modules:  # the worker may have imported these after its entry point
                importlib.import_module(module)
            return self._app.functions[load.name]
        if not load.is_isolated:
            if self._error is not None:
                raise self._error
            if self._app is not None:
                raise LookupError(f"a child process has loaded the app, but it has no task named {load.name!r}")
        return self._import(load)

    def _import(self, load: Load) -> TaskFunction[..., Any]:
        """Import a function. Prefer the `TaskFunction` registered with an app in one of the imported modules."""
        modules = [importlib.import_module(name) for name in (load.module, *self._hook_modules)]
        function: Any = modules[0]
        for name in load.qualified_name.split("."):
            function = getattr(function, name, None)
        if isinstance(function, TaskFunction):
            return function.app.functions.get(load.name, function) if function.app else function
        for value in [value for module in modules for value in vars(module).values()]:
            if type(value) is App and load.name in value.functions:
                return value.functions[load.name]
        if function is None:
            raise LookupError(f"an isolated task must be importable, but {load.module} has no {load.qualified_name}")
        return TaskFunction(function, load.name, options={})
