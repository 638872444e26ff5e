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
        namespace = getattr(getattr(inner, "func", inner), "__globals__", {})  # `func` unwraps a `functools.partial`
        self._hints = {one.name: _hint(one.annotation, namespace) for one in self._declared.parameters.values()}
        self._result = _hint(self._declared.return_annotation, namespace)
        # A wrapper that takes `*args` may insert arguments of its own, which shifts the positions of the others.
        called = self._called.parameters.values()
        self._may_shift = inner is not function and any(one.kind is one.VAR_POSITIONAL for one in called)
        if not self._may_shift and self._called.parameters.keys() < self._hints.keys():
            self._declared = self._called  # the wrapper's parameters are the ones that the caller must supply
        self._is_plain = all(map(codec.is_plain, self._hints.values()))
        positional = self._names(Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        self._numeric = [  # the parameters for numbers and booleans, with their positions or -1
            (one, positional.index(one) if one in positional else -1)
            for one, hint in self._hints.items()
            if hint in (bool, int, float) and inner is function  # a decorator may convert the text
        ]
        self._is_result_plain = codec.is_plain(self._result)
        self.returns_none = self._result is NoneType
        self._checked_shape: tuple[object, ...] = ()  # of the last call that fitted; checking a call is slow

    def encode_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Return the payload of a call. Raises `InvalidOption` if a worker could not make that call."""
        try:
            if (shape := (len(args), *kwargs)) != self._checked_shape:
                self._called.bind(*args, **kwargs)
                self._checked_shape = shape
        except TypeError as error:
            problem = f"the arguments do not fit the task {self._name}: {error}"
            if self._called.parameters:
                raise InvalidOption(problem) from None
            # Only warn, because a program that just submits tasks may declare them as stubs without parameters.
            warn(problem)
        if self._is_plain:
            return dump_arguments(self._name, args, kwargs)
        try:
            payload = dump_arguments(self._name, *self._convert(codec.encode, args, kwargs))
            decoded, _ = self.decode_arguments(payload)
        except InvalidOption as error:
            if self._may_shift and args:
                raise InvalidOption(f"{error}; {USE_KEYWORDS}") from error
            raise
        if self._may_shift:
            self._warn_of_conversions(args, decoded)
        return payload

    def _warn_of_conversions(self, sent: Sequence[Any], decoded: Sequence[Any]) -> None:
        """Warn if decoding changes an argument's type.

        If a wrapper shifts the positions, the argument may have been converted for the wrong parameter.
        """
        for before, after in zip(sent, decoded, strict=True):
            if isinstance(before, str | int | float) and not isinstance(before, type(after)):
                change = f"of type {type(before).__name__} will arrive as {type(after).__name__}"
                warn(f"an argument of the task {self._name} {change}; {USE_KEYWORDS}")

    def decode_arguments(self, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
        args, kwargs = _load_arguments(self._name, payload)
        for name, at in self._numeric:
            if type(args[at] if 0 <= at < len(args) else kwargs.get(name)) is str:
                log_once(log, "an argument arrives as text, not as its declared type", name=self._name, argument=name)
        return (args, kwargs) if self._is_plain else self._convert(codec.decode, args, kwargs)

    def normalise(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments of a call, with as many of them by position as possible."""
        if kwargs:
            with suppress(TypeError):  # the call itself will report that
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
        self.decode_result(data)
        return data

    def decode_result(self, data: bytes) -> Any:
        result = json.loads(data) if data else None
        return result if self._is_result_plain else _converted(codec.decode, self._result_text, result, self._result)

    def contradicts(self, result: object) -> bool:
        """Return whether a result is not the text or the number that the function declares."""
        if result is None or self._result not in (str, int, float):
            return False
        return not isinstance(result, str if self._result is str else (int, float))

    def _convert(
        self, convert: Callable[[Any, Any], Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        def one(name: str, value: Any) -> Any:
            what = f"the argument {name} of the task {self._name}"
            return _converted(convert, what, value, self._hints.get(name, Any))

        by_position = self._names(Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        by_position += self._names(Parameter.VAR_POSITIONAL) * len(args)
        by_keyword = self._names(Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        other = "".join(self._names(Parameter.VAR_KEYWORD))
        try:
            self._declared.bind(*args, **kwargs)
        except TypeError:  # a decorator adds arguments, so positions cannot be matched to parameters
            by_position = [""] * len(args)
        return (
            [one(name, value) for name, value in zip(by_position, args, strict=False)],
            {name: one(name if name in by_keyword else other, value) for name, value in kwargs.items()},
        )

    def _names(self, *kinds: object) -> list[str]:
        return [one.name for one in self._declared.parameters.values() if one.kind in kinds]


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
    # A third element holds the ids of a group's tasks (client/tasks/group_ids.py).
    if isinstance(call, list) and len(call) in (2, 3) and all(isinstance(one, dict) for one in call[1:]):
        if isinstance(call[0], list):
            return call[0], call[1]
        if call[0] in ({}, ""):  # unambiguous, and some encoders, such as Lua's, write an empty list as {}
            return [], call[1]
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
        made = convert(value, hint)
    except Exception as error:  # constructors and validators may raise anything
        raise InvalidOption(f"{what} does not fit its annotation: {error}") from error
    if convert is codec.decode and (skipped := codec.skipped_fields(value, made)):
        log_once(log, f"{what} has fields that this program does not know", skipped=tuple(sorted(skipped)))
    return made


def _hint(annotation: Any, namespace: dict[str, Any]) -> Any:
    return Any if annotation is Parameter.empty else codec.resolve(annotation, namespace)


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    with suppress(ValueError, NameError):  # some built-in functions have no signature
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    return inspect.signature(lambda *args, **kwargs: None)
