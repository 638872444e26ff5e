"""Keeps typer from converting values that already have their parameter's type.

typer passes every value through pydantic, even a string or a default. Importing pydantic would take a third of the time
of `kvctl get`. Any value that does need a conversion, or is invalid, still goes through typer.
"""

from collections.abc import Callable
from enum import StrEnum
from functools import partial
from types import UnionType
from typing import Any, get_args, get_type_hints


def skip_needless_conversions(command: Any, function: Callable[..., None]) -> None:
    """Adjust the parameters of the command that typer has built from `function`."""
    hints = get_type_hints(function)
    for parameter in command.params:
        is_single = parameter.nargs == 1 and not parameter.multiple
        if is_single and parameter.callback is None:
            hint = hints[parameter.name]
            types = get_args(hint) if isinstance(hint, UnionType) else (hint,)
            parameter.process_value = partial(_convert, types, parameter.process_value)


def _convert(types: tuple[type, ...], by_typer: Callable[[Any, Any], Any], ctx: Any, value: Any) -> Any:
    for type_ in types:
        if type(value) is type_:
            return value
        if issubclass(type_, StrEnum) and value in list(type_):
            return type_(value)
    return by_typer(ctx, value)
