"""Checks a call against the signature of a task function, and converts its arguments and result.

A task's payload is JSON: `resize("cat.png", width=80)` becomes `[["cat.png"],{"width":80}]`. A type is *plain* if its
values are JSON data already. Other values, such as dataclasses, are converted according to the function's annotations.

A decorator may supply arguments of its own, as when it turns `greet(db, user)` into `wrapper(user)`. A call must fit
the outer function's signature (`wrapper_signature`). Arguments get their names from `naming_signature`, which is the
inner function's unless the wrapper lists fewer parameters. With `wrapper(*args)`, their positions may shift unnoticed.

To avoid that, pass the other arguments by keyword, or name them as the parameters of the wrapper.

Arguments must arrive *exactly*: no key of a dict becomes text, no field is dropped, and no text stands for a number
or a container. That does not hold for results, nor for the arguments of a run that has started, because refusing those
would come after their effects. An annotation that cannot be evaluated at run time counts as none.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from kvstore.client import txn
from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger, log_once, warn
from kvstore.common import codec
from kvstore.tasks.errors import NonRetryable
from kvstore.tasks.parameters import Parameters

log = Logger(__name__)

USE_KEYWORDS: Final = "if the task's decorator supplies arguments of its own, pass yours by keyword"

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_FINITE_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False)


class InvalidPayload(NonRetryable, ValueError):
    """A task's payload is not a list of arguments, so no version of its function could be called with it."""


@final
class Signature:
    """Encodes and decodes the calls and results of one function. `name` and `kind` appear in error messages.

    For a task, it refuses to encode NaN and the infinities, which JSON lacks. It decodes them, since stored tasks may
    have them. Only Python reads the result of a step, so that may have them too.
    """

    def __init__(self, name: str, function: Callable[..., Any], kind: str = "task") -> None:
        self._name = name
        self._encoder = _FINITE_ENCODER if kind == "task" else _ENCODER
        self._parameters = Parameters(function)
        self._are_arguments_plain = all(map(codec.is_plain, self._parameters.hints.values()))
        # The number of positional arguments and the keywords of the last valid call. Checking a call is slow, so the
        # check is skipped for a call of the same shape.
        self._checked_shape: tuple[object, ...] = ()

        self._result_text = f"the result of the {kind} {name}"
        self._result_hint = self._parameters.result_hint
        self._is_result_plain = codec.is_plain(self._result_hint)

    def encode_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], *, exact: bool = True) -> bytes:
        """Return the payload of a call. Raises `InvalidOption` if a worker could not make that call."""
        shape = (len(args), *kwargs)
        if shape != self._checked_shape:
            self._check_call(args, kwargs)
            self._checked_shape = shape

        if self._are_arguments_plain:
            payload = dump_arguments(self._name, args, kwargs, self._encoder, exact=exact)
            if exact:
                self._check_text(args, kwargs)
            return payload

        try:
            plain_args, plain_kwargs = self._convert_arguments(_encode_value, args, kwargs)
            payload = dump_arguments(self._name, plain_args, plain_kwargs, self._encoder, exact=exact)
            self.decode_arguments(payload, exact=exact)  # refuse now what a worker could not decode
        except InvalidOption as error:
            if self._parameters.may_shift_positions() and args:  # an argument may have got another parameter's type
                raise type(error)(f"{error}; {USE_KEYWORDS}") from error
            raise
        return payload

    def _check_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self._parameters.wrapper_signature.parameters:
            return  # a program that only submits tasks may declare them as stubs without parameters
        if mismatch := self.mismatch(args, kwargs):
            raise InvalidOption(mismatch)

    def mismatch(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        return self._parameters.mismatch(self._name, args, kwargs)

    def decode_arguments(self, payload: bytes, *, exact: bool = True) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments in a payload, as their declared types."""
        args, kwargs = load_arguments(self._name, payload)
        if not self._are_arguments_plain:
            args, kwargs = self._convert_arguments(partial(_decode_value, exact=exact), args, kwargs)
        if exact:
            self._check_text(args, kwargs)
        return args, kwargs

    def _check_text(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if problem := self._parameters.misplaced_text(self._name, args, kwargs):
            txn._refuse_changed_data(problem)

    def normalise(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments of a call, with as many of them by position as possible."""
        if kwargs:
            with suppress(TypeError):  # arguments that do not fit raise later, when the function is called
                bound = self._parameters.naming_signature.bind(*args, **kwargs)
                return bound.args, bound.kwargs
        return args, kwargs

    def positional_names(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
        return self._parameters.positional_names(args, kwargs)

    def encode_result(self, result: object) -> bytes:
        """Encode a result, or None as no bytes. A result that could not be decoded is refused."""
        if result is None:
            return b""
        what = self._result_text
        if self._is_result_plain:
            return _dump(what, result, self._encoder)
        data = _dump(what, _encode_value(what, result, self._result_hint), self._encoder)
        self.decode_result(data)  # raises if the result cannot be decoded
        return data

    def decode_result(self, data: bytes) -> Any:
        result = json.loads(data) if data else None
        if self._is_result_plain:
            return result
        return _decode_value(self._result_text, result, self._result_hint)

    def contradicts(self, result: object) -> bool:
        """Return True if the function declares text or a number as its result, and `result` has another type."""
        if result is None:
            return False
        if self._result_hint is str:
            return not isinstance(result, str)
        if self._result_hint in (int, float):
            return not isinstance(result, int | float)
        return False

    def _convert_arguments(
        self, convert: Callable[[str, Any, Any], Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Apply `_encode_value` or `_decode_value` to each argument, with the hint of its parameter."""

        def convert_for(name: str, value: Any) -> Any:
            hint = self._parameters.hints.get(name, Any)
            return convert(f"the argument {name} of the task {self._name}", value, hint)

        positional_names = self._parameters.positional_names(args, kwargs)
        converted_args = [convert_for(name, value) for name, value in zip(positional_names, args, strict=True)]
        if not kwargs:
            return converted_args, {}
        keyword_names = self._parameters.keyword_names(kwargs)
        converted_kwargs = {keyword: convert_for(keyword_names[keyword], value) for keyword, value in kwargs.items()}
        return converted_args, converted_kwargs


def dump_arguments(
    name: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    encoder: json.JSONEncoder = _ENCODER,
    *,
    exact: bool = True,
) -> bytes:
    """Return the payload for arguments that are JSON data."""
    return _dump(f"the arguments of the task {name}", [args, kwargs], encoder, exact=exact)


def load_arguments(name: str, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Parse a payload into its positional and keyword arguments, or raise `InvalidPayload`."""
    try:
        call = json.loads(payload or b"[[], {}]")
    except (ValueError, RecursionError) as error:  # deeply nested JSON raises RecursionError
        raise _invalid_payload(name, payload, detail=f" ({error})") from None

    match call:
        # A third element holds the ids of a group's tasks (client/tasks/group_ids.py).
        case [args, dict() as kwargs] | [args, dict() as kwargs, dict()]:
            if isinstance(args, list):
                return args, kwargs
            # Some encoders, such as Lua's, write an empty list as {}. An empty text cannot mean anything else either.
            if args in ({}, ""):
                return [], kwargs
    raise _invalid_payload(name, payload)


def _invalid_payload(name: str, payload: bytes, detail: str = "") -> InvalidPayload:
    return InvalidPayload(
        f"the payload of the task {name} must be JSON of the form [[positional arguments], {{keyword arguments}}], "
        f"not {payload[:200]!r}{detail}"
    )


def _dump(what: str, data: object, encoder: json.JSONEncoder, *, exact: bool = False) -> bytes:
    """Encode JSON. Here and below, `what` names the data in messages, as in "the result of the task resize"."""
    try:
        text = encoder.encode(data)
        keys_became_text = codec.check_keys(text, data)
    except (TypeError, ValueError) as error:
        raise InvalidOption(
            f"{what} must be JSON-serializable, or of a supported type that the function's annotation names: {error}"
        ) from None
    if keys_became_text:
        if exact:
            txn._refuse_changed_data(
                f"the keys of a dict in {what} would arrive as text; use text, or annotate it, as dict[int, str]"
            )
        warn(f"the keys of a dict in {what} arrive as text; annotate it, as dict[int, str]")
    return text.encode()


def _encode_value(what: str, value: Any, hint: Any) -> Any:
    try:
        return codec.encode(value, hint)
    except Exception as error:  # serializers may raise anything
        raise InvalidOption(f"{what} does not fit its annotation: {error}") from error


def _decode_value(what: str, value: Any, hint: Any, *, exact: bool = False) -> Any:
    try:
        decoded = codec.decode(value, hint)
    except Exception as error:  # constructors and validators may raise anything
        raise InvalidOption(f"{what} does not fit its annotation: {error}") from error

    skipped = codec.skipped_fields(value, decoded)
    if skipped and exact:
        txn._refuse_changed_data(f"{what} has fields that this program does not know: {', '.join(sorted(skipped))}")
    if skipped:
        log_once(log, f"{what} has fields that this program does not know", skipped=tuple(sorted(skipped)))
    return decoded
