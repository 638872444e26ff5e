"""Creates exceptions that can be caught either as a framework's error class or as their original class."""

from functools import cache
from typing import Any


def also_as(framework_class: type[Exception], error: Exception) -> Exception:
    """Return a copy of the error that is also an instance of `framework_class`."""
    if isinstance(error, framework_class):
        return error
    return _create(framework_class, type(error), error.args, vars(error))


def _create(framework_class: type, original_class: type, args: tuple[Any, ...], state: dict[str, Any]) -> Exception:
    kind = _combined(framework_class, original_class)
    error = kind.__new__(kind)
    # The two classes' constructors take different arguments, so call only that of the built-in base class.
    builtin: Any = next(base for base in original_class.__mro__ if base.__module__ == "builtins")
    builtin.__init__(error, *args)
    vars(error).update(state)
    return error


@cache
def _combined(framework_class: type[Exception], original_class: type[Exception]) -> type[Exception]:
    def reduce(error: Exception) -> tuple[Any, ...]:
        return _create, (framework_class, original_class, error.args, vars(error))

    return type(framework_class.__name__, (original_class, framework_class), {"__reduce__": reduce})
