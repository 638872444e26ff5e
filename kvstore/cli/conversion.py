"""Keeps typer from converting values that already have their parameter's type.

typer passes every value through pydantic, even a string or a default. Importing pydantic would take a third of the time
of `kvctl get`. Any value that is invalid, or needs more than a call of `Path` or of its enum, still goes through typer.
"""

import os
from collections.abc import Callable
from enum import EnumType, StrEnum
from functools import partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, get_args, get_origin, get_type_hints


def skip_needless_conversions(command: Any, ctx: Any) -> None:
    """Adjust the parameters of a command that typer has built."""
    # typer's wrapper lacks the annotations that were assigned to the function.
    hints = get_type_hints(command.callback.__wrapped__, include_extras=True) if command.callback else {}
    for parameter in command.get_params(ctx):
        if parameter.callback and parameter.default is None and getattr(parameter, "is_flag", False):
            parameter.default = False  # for --help and the like; typer would convert None, but not a bool
        is_single = parameter.nargs == 1 and not parameter.multiple
        if is_single and parameter.callback is None and parameter.name in hints:
            parameter.process_value = partial(_convert, _ready_types(hints[parameter.name]), parameter.process_value)


def _ready_types(hint: Any) -> tuple[type, ...]:
    """Return the parameter's types, but not those of text if it has a parser of its own."""
    hint, *details = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    types = get_args(hint) if isinstance(hint, UnionType) else (hint,)
    if any(getattr(detail, "parser", None) for detail in details):
        return tuple(type_ for type_ in types if type_ in (int, float, NoneType))
    return types


def _convert(types: tuple[type, ...], by_typer: Callable[[Any, Any], Any], ctx: Any, value: Any) -> Any:
    for type_ in types:
        if type(value) is type_:
            return value
        if isinstance(type_, EnumType) and issubclass(type_, StrEnum) and value in list(type_):
            return type_(value)
        if type_ is Path and type(value) is str and (not os.path.exists(value) or os.access(value, os.R_OK)):
            return Path(value)
    return by_typer(ctx, value)
