"""Finds the parameters and type hints of a task function, which decorators may have wrapped.

    @with_database                     # returns `wrapper(user)`, and supplies `db` itself
    def greet(db, user: User): ...

Here the hints come from `greet`, but a caller's first argument is `user`, as the wrapper has it.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from inspect import Parameter
from typing import Any, Final, final

from kvstore.common import codec

_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_KEYWORD: Final = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
UNKNOWN_PARAMETER: Final = ""  # the name for an argument that cannot be matched to a parameter; it has no hint


@final
class Parameters:
    """Matches the arguments of a call to the names and hints of a function's parameters."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.wrapper_signature = _signature(function, follow_wrapped=False)  # what a call must fit
        inner_signature = _signature(function, follow_wrapped=True)
        inner = inspect.unwrap(function)
        self._is_wrapped = inner is not function
        # The shape of the last call and the names of its arguments, since finding them is slow.
        self._last_names: tuple[tuple[object, ...], list[str]] = (), []

        namespace = _globals_of(inner)
        parameters = inner_signature.parameters.values()
        self.hints = {parameter.name: _hint(parameter.annotation, namespace) for parameter in parameters}
        self.result_hint = _hint(inner_signature.return_annotation, namespace)

        # The signature by which arguments get their names.
        self.naming_signature = self.wrapper_signature if self._wrapper_omits_parameters() else inner_signature

    def mismatch(self, task_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return why the arguments cannot be bound to the function's parameters, or "" if they can."""
        try:
            self.wrapper_signature.bind(*args, **kwargs)
        except TypeError as error:
            return f"the arguments do not fit the task {task_name}: {error}"
        return ""

    def may_shift_positions(self) -> bool:
        """Return whether a wrapper takes `*args`, and so may insert arguments of its own before the caller's."""
        return self._is_wrapped and bool(_names(self.wrapper_signature, Parameter.VAR_POSITIONAL))

    def _wrapper_omits_parameters(self) -> bool:
        """Return whether the wrapper lists only some of the function's parameters, as in the module's example."""
        is_proper_subset = set(self.wrapper_signature.parameters) < set(self.hints)
        return is_proper_subset and not self.may_shift_positions()

    def misplaced_text(self, task_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return which of the decoded arguments has text in place of a number or a container, or "" if none has."""
        if self._is_wrapped:  # the decorator may convert the text
            return ""
        shape = (len(args), *kwargs)
        known_shape, names = self._last_names
        if shape != known_shape:
            names = [*self.positional_names(args, kwargs), *self.keyword_names(kwargs).values()]
            self._last_names = shape, names
        for name, value in zip(names, (*args, *kwargs.values()), strict=True):
            if codec.has_misplaced_text(value, self.hints.get(name, Any)):
                declared = "a number, a bool or a container"
                return f"the argument {name} of the task {task_name} has text where {declared} is declared"
        return ""

    def positional_names(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Return the name of the parameter that takes each of `args`."""
        try:
            self.naming_signature.bind(*args, **kwargs)
        except TypeError:  # a decorator adds arguments, so positions cannot be matched to parameters
            return [UNKNOWN_PARAMETER] * len(args)

        names = _names(self.naming_signature, *_POSITIONAL, Parameter.VAR_POSITIONAL)
        while len(names) < len(args):
            names.append(names[-1])  # the last parameter is `*args`, which takes all further positions
        return names[: len(args)]

    def keyword_names(self, kwargs: Mapping[str, Any]) -> dict[str, str]:
        """Return the name of the parameter that takes each keyword: its namesake, or else `**kwargs`."""
        declared = _names(self.naming_signature, *_KEYWORD)
        catch_all = _names(self.naming_signature, Parameter.VAR_KEYWORD)
        fallback = catch_all[0] if catch_all else UNKNOWN_PARAMETER
        return {keyword: keyword if keyword in declared else fallback for keyword in kwargs}


def _names(signature: inspect.Signature, *kinds: object) -> list[str]:
    return [parameter.name for parameter in signature.parameters.values() if parameter.kind in kinds]


def _globals_of(function: Callable[..., Any]) -> dict[str, Any]:
    plain_function = getattr(function, "func", function)  # unwraps a `functools.partial`
    return getattr(plain_function, "__globals__", {})


def _hint(annotation: Any, namespace: dict[str, Any]) -> Any:
    return Any if annotation is Parameter.empty else codec.resolve(annotation, namespace)


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    with suppress(ValueError):  # some built-in functions have no signature
        # With this format, a name that is imported under TYPE_CHECKING spoils only its own annotation.
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(lambda *args, **kwargs: None)
