"""Checks a call against the signature of a task function, and converts its arguments and result."""

import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from inspect import Parameter
from types import NoneType
from typing import Any, Final, final

from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger, log_once, warn
from kvstore.common import codec
from kvstore.tasks.errors import NonRetryable

log = Logger(__name__)

USE_KEYWORDS: Final = "if the task's decorator supplies arguments of its own, pass yours by keyword"

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))


class InvalidPayload(NonRetryable, ValueError):
    """A task's payload is not a list of arguments, so no version of its function could be called with it."""


@final
class Signature:
    """The parameters of the task function `name`, and the types of those that need a conversion."""

    def __init__(self, name: str, function: Callable[..., Any], kind: str = "task") -> None:
        self._name = name
        self._result_text = f"the result of the {kind} {name}"
        # Check calls against the outermost wrapper, because a decorator may supply some arguments itself.
        self._called = _signature(function, follow_wrapped=False)
        self._declared = _signature(function, follow_wrapped=True)

        inner = inspect.unwrap(function)
        is_wrapped = inner is not function
        namespace = getattr(getattr(inner, "func", inner), "__globals__", {})  # `func` unwraps a `functools.partial`
        parameters = self._declared.parameters.values()
        self._hints = {parameter.name: _hint(parameter.annotation, namespace) for parameter in parameters}
        # A plain type is JSON data, which needs no conversion.
        self._are_arguments_plain = all(map(codec.is_plain, self._hints.values()))

        self._result = _hint(self._declared.return_annotation, namespace)
        self._is_result_plain = codec.is_plain(self._result)
        self.returns_none = self._result is NoneType

        # A wrapper that takes `*args` may insert arguments of its own, which shifts the positions of the others.
        called_kinds = {parameter.kind for parameter in self._called.parameters.values()}
        self._may_shift = is_wrapped and Parameter.VAR_POSITIONAL in called_kinds
        if not self._may_shift and self._called.parameters.keys() < self._hints.keys():  # a proper subset
            self._declared = self._called  # the wrapper's parameters are the ones that the caller must supply

        self._numeric = [] if is_wrapped else self._numeric_parameters()  # a decorator may convert text to numbers
        # The number of positional arguments and the keywords of the last valid call. Checking a call is slow, so the
        # check is skipped for a call of the same shape.
        self._checked_shape: tuple[object, ...] = ()

    def _numeric_parameters(self) -> list[tuple[str, int]]:
        """Return the name and the position of each parameter for a number or a boolean. -1 means no position."""
        positional = self._names(Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        positions = {name: position for position, name in enumerate(positional)}
        return [(name, positions.get(name, -1)) for name, hint in self._hints.items() if hint in (bool, int, float)]

    def encode_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Return the payload of a call. Raises `InvalidOption` if a worker could not make that call."""
        shape = (len(args), *kwargs)
        if shape != self._checked_shape:
            self._check_call(args, kwargs)
            self._checked_shape = shape
        if self._are_arguments_plain:
            return dump_arguments(self._name, args, kwargs)

        try:
            payload = dump_arguments(self._name, *self._convert(codec.encode, args, kwargs))
            self.decode_arguments(payload)  # refuse now what a worker could not decode
        except InvalidOption as error:
            if self._may_shift and args:
                raise InvalidOption(f"{error}; {USE_KEYWORDS}") from error
            raise
        return payload

    def _check_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self._called.parameters:
            return  # a program that only submits tasks may declare them as stubs without parameters
        try:
            self._called.bind(*args, **kwargs)
        except TypeError as error:
            raise InvalidOption(f"the arguments do not fit the task {self._name}: {error}") from None

    def decode_arguments(self, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments in a payload, as their declared types. Warns of text in place of a number."""
        args, kwargs = _load_arguments(self._name, payload)
        for name, position in self._numeric:
            value = args[position] if 0 <= position < len(args) else kwargs.get(name)
            if type(value) is str:
                log_once(log, "an argument arrives as text, not as its declared type", name=self._name, argument=name)
        if self._are_arguments_plain:
            return args, kwargs
        return self._convert(codec.decode, args, kwargs)

    def normalise(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments of a call, with as many of them by position as possible."""
        if kwargs:
            with suppress(TypeError):  # arguments that do not fit raise later, when the function is called
                bound = self._declared.bind(*args, **kwargs)
                return bound.args, bound.kwargs
        return args, kwargs

    def encode_result(self, result: object) -> bytes:
        """Encode a result, or None as no bytes. A result that could not be decoded is refused."""
        if result is None:
            return b""
        what = self._result_text
        if self._is_result_plain:
            return _dump(what, result)
        data = _dump(what, _converted(codec.encode, what, result, self._result))
        self.decode_result(data)  # raises if the result cannot be decoded
        return data

    def decode_result(self, data: bytes) -> Any:
        result = json.loads(data) if data else None
        if self._is_result_plain:
            return result
        return _converted(codec.decode, self._result_text, result, self._result)

    def contradicts(self, result: object) -> bool:
        """Return whether a result is not the text or the number that the function declares."""
        if result is None:
            return False
        if self._result is str:
            return not isinstance(result, str)
        if self._result in (int, float):
            return not isinstance(result, int | float)
        return False

    def _convert(
        self, convert: Callable[[Any, Any], Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Encode or decode each argument by its parameter's type. The name "" stands for an unknown parameter."""

        def convert_for(name: str, value: Any) -> Any:
            what = f"the argument {name} of the task {self._name}"
            return _converted(convert, what, value, self._hints.get(name, Any))

        by_position = self._names(Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        by_position += self._names(Parameter.VAR_POSITIONAL) * len(args)  # `*args` takes all further positions
        by_keyword = self._names(Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        other_keywords = "".join(self._names(Parameter.VAR_KEYWORD))  # the name of `**kwargs`, or ""
        try:
            self._declared.bind(*args, **kwargs)
        except TypeError:  # a decorator adds arguments, so positions cannot be matched to parameters
            by_position = [""] * len(args)

        converted_args = [convert_for(name, value) for name, value in zip(by_position, args, strict=False)]
        converted_kwargs = {}
        for keyword, value in kwargs.items():
            name = keyword if keyword in by_keyword else other_keywords
            converted_kwargs[keyword] = convert_for(name, value)
        return converted_args, converted_kwargs

    def _names(self, *kinds: object) -> list[str]:
        return [parameter.name for parameter in self._declared.parameters.values() if parameter.kind in kinds]


def dump_arguments(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the payload for arguments that are JSON data."""
    return _dump(f"the arguments of the task {name}", [args, kwargs])


def _load_arguments(name: str, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    reason = ""
    try:
        call = json.loads(payload or b"[[], {}]")
    except (ValueError, RecursionError) as error:  # deeply nested JSON raises RecursionError
        call = None
        reason = f" ({error})"

    match call:
        # A third element holds the ids of a group's tasks (client/tasks/group_ids.py).
        case [args, dict() as kwargs] | [args, dict() as kwargs, dict()]:
            if isinstance(args, list):
                return args, kwargs
            if args in ({}, ""):  # unambiguous, and some encoders, such as Lua's, write an empty list as {}
                return [], kwargs
    raise InvalidPayload(
        f"the payload of the task {name} must be JSON of the form [[positional arguments], {{keyword arguments}}], "
        f"not {payload[:200]!r}{reason}"
    )


def _dump(what: str, data: object) -> bytes:
    try:
        text = _ENCODER.encode(data)
        if codec.check_keys(text, data):
            warn(f"the keys of a dict in {what} arrive as text; annotate it, as dict[int, str]")
        return text.encode()
    except (TypeError, ValueError) as error:
        raise InvalidOption(
            f"{what} must be JSON-serializable, or of a supported type that the function's annotation names: {error}"
        ) from None


def _converted(convert: Callable[[Any, Any], Any], what: str, value: Any, hint: Any) -> Any:
    try:
        converted = convert(value, hint)
    except Exception as error:  # constructors and validators may raise anything
        raise InvalidOption(f"{what} does not fit its annotation: {error}") from error
    if convert is codec.decode:
        skipped = codec.skipped_fields(value, converted)
        if skipped:
            log_once(log, f"{what} has fields that this program does not know", skipped=tuple(sorted(skipped)))
    return converted


def _hint(annotation: Any, namespace: dict[str, Any]) -> Any:
    return Any if annotation is Parameter.empty else codec.resolve(annotation, namespace)


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    with suppress(ValueError, NameError):  # some built-in functions have no signature
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    return inspect.signature(lambda *args, **kwargs: None)
