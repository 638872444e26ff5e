"""Converts the values that programs pass to the exact types that the core is annotated with.

Compiled modules check annotations at run time, and plain ones do not. Converting at the boundary makes both builds
accept the same values, and reject the same ones before they can stop a node.
"""

from dataclasses import fields
from numbers import Real
from typing import Any, TypeAlias

Bytes: TypeAlias = bytes | bytearray | memoryview


def as_bytes(data: Bytes) -> bytes:
    """Return `data`, or a copy of it if it is mutable. Raises TypeError."""
    return data if isinstance(data, bytes) else bytes(memoryview(data))


def as_int(number: Any) -> int:
    """Return a number such as 1e6 as an integer. Infinity becomes the largest index. Raises TypeError."""
    if not isinstance(number, Real):
        raise TypeError(f"expected a number, not {type(number).__name__}")
    return 2**63 - 1 if number == float("inf") else int(number)  # type: ignore[call-overload]


def convert_fields(settings: Any) -> None:
    """Convert the numeric and boolean fields of a frozen dataclass to their annotated types."""
    conversions: dict[object, Any] = {int: as_int, float: lambda number: float(number + 0), bool: bool}
    conversions[int | None] = lambda number: None if number is None else as_int(number)
    for field in fields(settings):
        if field.type in conversions:
            object.__setattr__(settings, field.name, conversions[field.type](getattr(settings, field.name)))


def state_of(instance: Any) -> object:
    """Return an object's state for `copy` and `pickle`, in the same form whether or not its class is compiled.

    mypyc's own `__getstate__` would omit the attributes that a subclass adds.
    """
    state: Any = object.__getstate__(instance)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    return attributes, slots | {name: getattr(instance, name) for name in getattr(instance, "__mypyc_attrs__", ())}
