"""Shifts the clocks that `apply` reads. Simulated members run within moments, and would read the same second or day."""

import ctypes
import gc
import sys
import time
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, Final

STEP_SECONDS: Final = 400 * 86_400 + 3661  # changes every field of a date and of a time

_ahead: Final = ContextVar("seconds ahead", default=0)  # other threads keep the true time
_time = time.time
_localtime = time.localtime
_strftime = time.strftime


def _counting(read: Callable[[], Any], unit: int) -> Callable[[], Any]:
    return lambda: read() + _ahead.get() * unit


def _converting(convert: Callable[[float], Any]) -> Callable[..., Any]:
    return lambda seconds=None: convert(_time() + _ahead.get() if seconds is None else seconds)


_COUNTERS: Final = {"time": 1, "monotonic": 1, "time_ns": 10**9, "monotonic_ns": 10**9}
_SHIFTED: Final[dict[int, Any]] = {  # by the id of the original
    **{id(getattr(time, name)): _counting(getattr(time, name), unit) for name, unit in _COUNTERS.items()},
    **{id(convert): _converting(convert) for convert in (time.gmtime, time.localtime, time.ctime)},
    id(time.strftime): lambda form, at=None: _strftime(form, at or _converting(_localtime)()),
    id(vars(datetime)["now"]): classmethod(lambda kind, tz=None: kind.fromtimestamp(_time() + _ahead.get(), tz)),
    id(vars(datetime)["utcnow"]): classmethod(lambda kind: kind.now(UTC).replace(tzinfo=None)),
}


def call_ahead(seconds: int, modules: Iterable[str], function: Callable[[Any], Any], argument: Any) -> Any:
    """Call a function with the clocks ahead, including those that `modules` have imported from `time` by name."""
    # `datetime` refuses new attributes, and a subclass in its place would change the types of the state's values.
    spaces = [*gc.get_referents(vars(datetime)), *[vars(sys.modules.get(one, time)) for one in {"time", *modules}]]
    clocks = [(space, name, one) for space in spaces for name, one in space.items() if id(one) in _SHIFTED]
    token = _ahead.set(seconds)
    try:
        _assign([(space, name, _SHIFTED[id(one)]) for space, name, one in clocks])
        return function(argument)
    finally:
        _assign(clocks)
        _ahead.reset(token)


def _assign(values: list[tuple[dict[str, Any], str, Any]]) -> None:
    for space, name, value in values:
        space[name] = value
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime))  # Python caches the methods of a class
