"""Converts a Python `value` to JSON `data` and back, if the sender and the receiver both know its annotation.

    encode({date(2026, 1, 2)}, set[date])   ->  ["2026-01-02"]
    decode(["2026-01-02"], set[date])       ->  {date(2026, 1, 2)}

`hint` is an annotation such as `set[date]`, and `origin` is that annotation without its parameters, such as `set`.
A *plain* type, such as `list[int]`, needs no conversion. A *record* is a dataclass or a pydantic model.
"""

import dataclasses
import json
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from itertools import chain, repeat
from typing import Any, Final, Literal, get_args

from kvstore.common.codec.hints import (
    MAPPINGS,
    SEQUENCES,
    SETS,
    TYPE_FIELD,
    UNIONS,
    VALUE_FIELD,
    field_hints,
    is_plain,
    is_record,
    kind_of,
    tagged,
    type_name,
    union_members,
    unwrap,
)
from kvstore.common.codec.losses import unique_dict
from kvstore.common.codec.models import encode_model
from kvstore.common.codec.scalars import decode_scalar, encode_scalar

_KEY_FIELD: Final = "$key"
_WRAPPED_KEY_PREFIX: Final = f'{{"{_KEY_FIELD}":'
# The types of dict keys that are usually written as JSON
_JSON_KEY_TYPES: Final = (int, float, bool, bytes, tuple, frozenset, timedelta, *UNIONS)

_Convert = Callable[[Any, Any], Any]  # `encode` or `decode`


def encode(value: Any, hint: Any) -> Any:
    """Convert a value of the type `hint` to JSON data. A value of another type is left for `json` to check."""
    hint, origin = unwrap(hint)
    if value is None or is_plain(hint):
        return value
    if origin in UNIONS:
        return _encode_union(value, union_members(hint))
    if not isinstance(origin, type):
        is_enum_literal = origin is Literal and isinstance(value, Enum)
        return value.value if is_enum_literal else value
    if is_record(origin) and isinstance(value, origin):
        return _encode_record(value, hint, origin)
    if not isinstance(value, list | tuple | set | frozenset | dict):
        return encode_scalar(value, origin)
    return _convert_items(encode, value, hint, origin)


def decode(data: Any, hint: Any) -> Any:
    """Return the value of the type `hint` that `data` stands for. Raises an exception if it cannot be one."""
    hint, origin = unwrap(hint)
    if data is None or is_plain(hint):
        return data
    if origin in UNIONS:
        return _decode_union(data, union_members(hint))
    if not isinstance(origin, type):
        return _decode_literal(data, hint)
    if is_record(origin):
        return _decode_record(data, hint, origin)

    is_set_or_tuple = origin in SETS or issubclass(origin, tuple)  # JSON has turned it into a list
    if is_set_or_tuple and isinstance(data, list):
        return _make_set_or_tuple(_convert_items(decode, data, hint, origin), origin)

    # `_convert_items` ignores scalar types and `decode_scalar` ignores containers, so apply both. The shape of the data
    # cannot tell which one is needed, because bytes are encoded as a dict.
    data = _convert_items(decode, data, hint, origin)
    return decode_scalar(data, origin)


def _decode_literal(data: Any, hint: Any) -> Any:
    """Decode data whose annotation is not a class. Only a Literal of enum members needs a conversion."""
    for choice in get_args(hint):
        if isinstance(choice, Enum) and choice.value == data:
            return choice
    return data


# Containers


def _convert_items(convert: _Convert, value: Any, hint: Any, origin: type) -> Any:
    """Convert the items of a container. A value that does not match the container type `hint` is left unchanged."""
    if isinstance(value, dict):
        return _convert_dict(convert, value, hint, origin)
    if not isinstance(value, list | tuple | set | frozenset):
        return value

    arguments = get_args(hint)
    has_fixed_length = issubclass(origin, tuple) and ... not in arguments  # tuple[int, str], not tuple[int, ...]
    if has_fixed_length:
        declared = field_hints(hint).values() if _is_named_tuple(origin) else arguments
        item_hints = chain(declared, repeat(Any))  # surplus items are left unchanged
        return list(map(convert, value, item_hints))
    if origin in (tuple, *SEQUENCES, *SETS):
        item_hint = arguments[0] if arguments else Any
        return [convert(item, item_hint) for item in value]
    return value


def _convert_dict(convert: _Convert, value: dict[Any, Any], hint: Any, origin: type) -> dict[Any, Any]:
    arguments = get_args(hint)
    if origin in MAPPINGS and arguments:
        convert_key = encode_key if convert is encode else _decode_key
        pairs = []
        for key, item in value.items():
            key_hint = arguments[0]
            item_hint = arguments[1]
            pairs.append((convert_key(key, key_hint), convert(item, item_hint)))
        return unique_dict(pairs)

    hints = field_hints(hint) if issubclass(origin, dict) else {}  # the fields of a TypedDict
    return {name: convert(item, hints.get(name, Any)) for name, item in value.items()}


def _make_set_or_tuple(items: list[Any], origin: type) -> Any:
    if _is_named_tuple(origin):
        return origin(*items)
    container = SETS.get(origin, tuple)
    return container(items)


def _is_named_tuple(origin: type) -> bool:
    return hasattr(origin, "_fields")


# Dict keys
#
# JSON allows only text as a key:
#
#     annotation         key                  text
#     date               date(2026, 1, 2)     2026-01-02      the encoded key is text already
#     tuple[int, int]    (1, 2)               [1, 2]          any other key is written as JSON
#     int | str          "1"                  1
#     int | str          1                    {"$key": 1}     wrapped, to keep it apart from "1"


def _is_union_with_str(hint: Any) -> bool:
    hint, origin = unwrap(hint)
    return origin in UNIONS and str in union_members(hint)


def encode_key(key: Any, hint: Any) -> Any:
    """Encode a dict key so that `_decode_key` can restore it from JSON's text."""
    data = encode(key, hint)
    is_text = isinstance(data, str)
    if _is_union_with_str(hint):
        if is_text and not data.startswith(_WRAPPED_KEY_PREFIX):
            return data
        return json.dumps({_KEY_FIELD: data})
    if is_text:
        return data

    hint, _ = unwrap(hint)
    is_parsed_on_arrival = hint not in (Any, object, str)
    if is_parsed_on_arrival or isinstance(data, list | dict):
        return json.dumps(data)
    return data  # `json` will turn the key into text, and the receiver will keep that text


def _decode_key(text: str, hint: Any) -> Any:
    """Decode a dict key. JSON turns all keys into text, so a key of another type has to be parsed first."""
    if _is_union_with_str(hint):
        data = json.loads(text)[_KEY_FIELD] if text.startswith(_WRAPPED_KEY_PREFIX) else text
        return decode(data, hint)

    hint, origin = unwrap(hint)
    if origin in _JSON_KEY_TYPES:
        with suppress(ValueError):
            return decode(json.loads(text), hint)

    # Other keys are usually plain text, such as a date. Some are still JSON, such as an enum of numbers.
    try:
        return decode(text, hint)
    except (ValueError, TypeError) as error:
        with suppress(ValueError):
            return decode(json.loads(text), hint)
        raise error  # the text is not JSON either, so the first error says more


# Dataclasses and pydantic models


def _encode_record(value: Any, hint: Any, origin: type) -> Any:
    # For pydantic, `Page[int]` is a subclass of `Page`. An instance of the plain `Page` is accepted for it.
    generic_model = getattr(origin, "__pydantic_generic_metadata__", {}).get("origin")
    if type(value) not in (origin, generic_model):
        raise TypeError(
            f"a {type(value).__name__} would arrive as a {origin.__name__}; name its class in the annotation"
        )
    if dataclasses.is_dataclass(origin):
        hints = field_hints(hint)
        names = [field.name for field in dataclasses.fields(origin)]
        return {name: encode(getattr(value, name), hints[name]) for name in names if hasattr(value, name)}
    return encode_model(value, origin)


def _decode_record(data: Any, hint: Any, origin: type[Any]) -> Any:
    if not dataclasses.is_dataclass(origin):
        return origin.model_validate_json(json.dumps(data))
    if not isinstance(data, dict):
        raise TypeError(f"{data!r} is not a {origin.__name__}")

    hints = field_hints(hint)
    # Unknown fields are skipped, so that submitters can be deployed before workers.
    fields = [field for field in dataclasses.fields(origin) if field.name in data]
    values = {field: decode(data[field.name], hints[field.name]) for field in fields}
    record = origin(**{field.name: value for field, value in values.items() if field.init})
    for field, value in values.items():
        if not field.init:
            object.__setattr__(record, field.name, value)  # the class may be frozen
    return record


# Unions


def _encode_union(value: Any, alternatives: list[Any]) -> Any:
    """Encode a value as the first type of the union that decodes back to the same value.

    The data is tagged with that type's name, unless the decoder would choose that type anyway. For `str | date`,
    the decoder takes "2026-01-02" for a str, so a date becomes {"$type": "date", "$value": "2026-01-02"}.
    """
    if len(alternatives) == 1:
        return encode(value, alternatives[0])
    for alternative in alternatives:
        with suppress(Exception):  # the value is not of this type
            data = json.loads(json.dumps(encode(value, alternative)))  # the data as the receiver will see it
            round_trips = _is_same(decode(data, alternative), value)
            if not round_trips:
                continue
            needs_tag = not _is_same(_decode_union(data, alternatives), value)
            return tagged(data, alternative) if needs_tag else data

    # Fall back on the value's exact class, in case its instances cannot be compared for equality.
    value_class = type(value)
    if value_class in alternatives and not is_plain(value_class):
        return tagged(encode(value, value_class), value_class)
    return value


def _is_same(arrived: Any, value: Any) -> bool:
    return type(arrived) is type(value) and bool(arrived == value)


def _decode_union(data: Any, alternatives: list[Any]) -> Any:
    """Decode as the type in the data's tag. Without a tag, prefer a plain type, and then the first that fits."""
    if isinstance(data, dict) and data.keys() == {TYPE_FIELD, VALUE_FIELD}:
        named = [alternative for alternative in alternatives if type_name(alternative) == data[TYPE_FIELD]]
        if named:  # an unknown name is ignored
            alternatives = named
        data = data[VALUE_FIELD]
    if len(alternatives) == 1:
        return decode(data, alternatives[0])

    plain_origins = [kind_of(alternative) for alternative in alternatives if is_plain(alternative)]
    if any(origin in (type(data), Any, object) for origin in plain_origins):
        return data

    for alternative in alternatives:
        with suppress(Exception):  # the data is not of this type
            value = decode(data, alternative)
            is_converted = value is not data  # for data of another type, `decode` either raises or returns the data
            if is_converted:
                return value
    return data
