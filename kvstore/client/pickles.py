"""Loads the results that a program has pickled with an earlier release, for example into a cache."""

from dataclasses import fields
from typing import Any, TypeVar

T = TypeVar("T")


def accepts_older_pickles(cls: type[T]) -> type[T]:
    """Decorate a frozen dataclass with slots that has gained fields. They must come last, and have defaults.

    The pickle of such a class is a list of values, and Python would leave the fields beyond its end unset.
    """
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(self: Any, state: list[object]) -> None:
    names = [field.name for field in fields(self)]
    self.__init__(**dict(zip(names, state, strict=False)))
