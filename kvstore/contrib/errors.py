"""Creates exceptions that can be caught either as a framework's error class or as their original class."""

from functools import cache
from typing import Any


def also_as(host: type[Exception], error: Exception) -> Exception:
    """Return a copy of the error that is also an instance of `host`."""
    return error if isinstance(error, host) else _create(host, type(error), error.args, vars(error))


def _create(host: type, own: type, args: tuple[Any, ...], state: dict[str, Any]) -> Exception:
    kind = _combined(host, own)
    error = kind.__new__(kind)
    # The two classes' constructors take different arguments, so call only that of the built-in base class.
    builtin: Any = next(base for base in own.__mro__ if base.__module__ == "builtins")
    builtin.__init__(error, *args)
    vars(error).update(state)
    return error


@cache
def _combined(host: type[Exception], own: type[Exception]) -> type[Exception]:
    def reduce(error: Exception) -> tuple[Any, ...]:
        return _create, (host, own, error.args, vars(error))

    return type(host.__name__, (own, host), {"__reduce__": reduce})
