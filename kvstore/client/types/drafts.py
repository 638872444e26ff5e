"""Builds the results that come by the thousand.

A frozen dataclass sets each field through `object.__setattr__`, which takes longer than decoding the response. So `of`
fills a draft, whose class has the same slots but is not frozen, and then assigns the result's class to `__class__`.
"""

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

T = TypeVar("T")

try:
    from ctypes import PYFUNCTYPE, py_object, pythonapi

    _untrack: Callable[[Any], object] = PYFUNCTYPE(None, py_object)(("PyObject_GC_UnTrack", pythonapi))
except (ImportError, AttributeError):  # this Python does not offer its C API, and is merely slower
    _untrack = id


def draft_class(result_class: Any) -> Any:
    return type(f"{result_class.__name__}Draft", (), {"__slots__": result_class.__slots__})


def untracked(results: Iterable[T]) -> tuple[T, ...]:
    """Collect frozen results that hold only bytes and numbers, and hide them from the collector of cycles.

    Python does the same for such tuples. Otherwise, a few large results make it walk all of the program's objects,
    which takes as long as building them.
    """
    collected = []
    for result in results:
        _untrack(result)
        collected.append(result)
    return tuple(collected)
