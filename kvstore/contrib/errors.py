"""Errors that a program can catch both by a framework's class and by their original class."""

from functools import cache
from typing import Any


def also_as(host: type[Exception], error: Exception) -> Exception:
    """Return a copy of the error that is also an instance of `host`."""
    return error if isinstance(error, host) else _create(host, type(error), error.args, vars(error))


def _create(host: type, own: type, args: tuple[Any, ...], state: dict[str, Any]) -> Exception:
    kind = _combined(host, own)
    error = kind.__new__(kind)
    # Call only the built-in base class's constructor, because those of the two classes take different arguments.
    builtin: Any = next(base for base in own.__mro__ if base.__module__ == "builtins")
    builtin.__init__(error, *args)
    vars(error).update(state)
    return error


@cache
def _combined(host: type[Exception], own: type[Exception]) -> type[Exception]:
    def reduce(error: Exception) -> tuple[Any, ...]:
        return _create, (host, own, error.args, vars(error))

    return type(host.__name__, (own, host), {"__reduce__": reduce})
