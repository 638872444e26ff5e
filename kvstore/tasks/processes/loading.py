"""Finds a task function in a child process, which has none of its worker's objects.

The entry point is the `MODULE:APP` of the command, Django's settings, or the option `entry_point` of a `Worker`. If it
fails or its app lacks the function, the attempt fails.
"""

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from types import ModuleType
from typing import Any, final

from kvstore.tasks.app import App
from kvstore.tasks.function import TaskFunction


def import_app(module: str, variable: str) -> App:
    """The entry point of `kvstore worker MODULE:VARIABLE`."""
    app: App = getattr(importlib.import_module(module), variable)
    return app


@dataclass(frozen=True, slots=True)
class LoadRequest:
    """Asks a child to load a task function."""

    name: str  # the name under which the task is registered
    module: str
    qualified_name: str | None  # such as "Reports.send"; None if the function has no name in its module

    @staticmethod
    def of(function: TaskFunction[..., Any]) -> LoadRequest:
        inner = function.function
        module = inner.__module__
        qualified_name: str | None = getattr(inner, "__qualname__", function.name)
        # A `partial` cannot be imported by name. Instead, the child imports the wrapped function's module, and looks
        # there for the app that registered the task.
        if isinstance(inner, partial) and module == "functools":
            module = getattr(inner.func, "__module__", None) or module
            qualified_name = None
        return LoadRequest(function.name, module, qualified_name)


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

    def find(self, request: LoadRequest) -> TaskFunction[..., Any]:
        if self._entry_point is None:
            return self._import(request)
        if self._is_worker_isolated:
            return self._take_from_app(self._entry_point(), request)
        try:
            return self._import(request)
        except Exception:
            return self._take_from_app(self._entry_point(), request)

    def _take_from_app(self, app: App, request: LoadRequest) -> TaskFunction[..., Any]:
        for module in self._hook_modules:  # the worker may have imported these after its entry point
            importlib.import_module(module)
        if request.name not in app.functions:
            raise LookupError(f"the app has no task named {request.name!r} in a child process; register it on import")
        return app.functions[request.name]

    def _import(self, request: LoadRequest) -> TaskFunction[..., Any]:
        """Import a function. Prefer the `TaskFunction` registered with an app in one of the imported modules."""
        modules = [importlib.import_module(name) for name in (request.module, *self._hook_modules)]
        function: Any = None
        if request.qualified_name is not None:
            function = _resolve_dotted_name(modules[0], request.qualified_name)
        if isinstance(function, TaskFunction):
            return _prefer_registered(function, request.name)

        # The name leads to an undecorated function or to nothing.
        registered = _find_in_apps(modules, request.name)
        if registered is not None:
            return registered
        if function is not None:
            return TaskFunction(function, request.name, options={})

        missing = request.qualified_name or f"app with {request.name!r}"
        raise LookupError(f"an isolated task must be importable, but {request.module} has no {missing}")


def _resolve_dotted_name(module: ModuleType, dotted_name: str) -> Any:
    """Return the module's object of this name, or None."""
    value: Any = module
    for name in dotted_name.split("."):
        value = getattr(value, name, None)
    return value


def _prefer_registered(function: TaskFunction[..., Any], task_name: str) -> TaskFunction[..., Any]:
    """Return the app's task of this name if there is one, since a function can be registered under several names."""
    if not function.app:
        return function
    registered: TaskFunction[..., Any] = function.app.functions.get(task_name, function)
    return registered


def _find_in_apps(modules: Sequence[ModuleType], task_name: str) -> TaskFunction[..., Any] | None:
    """Look for the task in each app that is a global variable of one of the modules."""
    for module in modules:
        for value in list(vars(module).values()):
            # `isinstance` would evaluate lazy proxies, such as Django's settings.
            if type(value) is App and task_name in value.functions:
                return value.functions[task_name]
    return None
