"""Finds a task function in a child process, which has none of its worker's objects."""

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, final

from kvstore.tasks.app import App
from kvstore.tasks.function import TaskFunction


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
        return Load(function.name, module, qualified_name)


@final
class Loader:
    """Imports a function from its own module, or takes it from the app that the worker's entry point returns.

    An entry point may start threads or bind a port. So it runs only if the whole worker is isolated, or if the function
    cannot be imported without it. After an error, the worker discards the child.
    """

    def __init__(
        self, entry_point: Callable[[], App] | None, hook_modules: Sequence[str], *, is_worker_isolated: bool
    ) -> None:
        self._entry_point = None if entry_point is None else cache(entry_point)
        self._hook_modules = hook_modules
        self._is_worker_isolated = is_worker_isolated

    def find(self, load: Load) -> TaskFunction[..., Any]:
        if self._entry_point is None:
            return self._import(load)
        if self._is_worker_isolated:
            return self._take_from_app(self._entry_point(), load)
        try:
            return self._import(load)
        except Exception:
            return self._take_from_app(self._entry_point(), load)

    def _take_from_app(self, app: App, load: Load) -> TaskFunction[..., Any]:
        for module in self._hook_modules:  # the worker may have imported these after its entry point
            importlib.import_module(module)
        if load.name not in app.functions:
            raise LookupError(f"the app has no task named {load.name!r} in a child process; register it on import")
        return app.functions[load.name]

    def _import(self, load: Load) -> TaskFunction[..., Any]:
        """Import a function. Prefer the `TaskFunction` registered with an app in one of the imported modules."""
        modules = [importlib.import_module(name) for name in (load.module, *self._hook_modules)]
        function: Any = modules[0]  # follow the dotted name, starting from the function's own module
        for name in load.qualified_name.split("."):
            function = getattr(function, name, None)
        if isinstance(function, TaskFunction):
            return function.app.functions.get(load.name, function) if function.app else function

        # The name leads to an undecorated function or to nothing, so look for an app that has the task.
        for module in modules:
            for value in list(vars(module).values()):
                if type(value) is App and load.name in value.functions:
                    return value.functions[load.name]

        if function is None:
            raise LookupError(f"an isolated task must be importable, but {load.module} has no {load.qualified_name}")
        return TaskFunction(function, load.name, options={})
