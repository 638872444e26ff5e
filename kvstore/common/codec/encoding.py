"""Converts a Python `value` to JSON `data`, if the sender and the receiver both know its annotation.

    encode({date(2026, 1, 2)}, set[date])   ->  ["2026-01-02"]

`hint` is an annotation such as `set[date]`, and `origin` is that annotation without its parameters, such as `set`.
A *plain* type, such as `list[int]`, needs no conversion. A *record* is a dataclass or a pydantic model.
"""

import dataclasses
import json
from contextlib import suppress
from enum import Enum
from typing import Any, Final, Literal, get_args

from kvstore.common.codec.decoding import decode, decode_union
from kvstore.common.codec.hints import (
    COLLECTIONS,
    KEY_FIELD,
    MAPPINGS,
    UNIONS,
    WRAPPED_KEY_PREFIX,
    field_hints,
    is_plain,
    is_record,
    is_union_with_str,
    item_hints,
    tagged,
    union_members,
    unwrap,
)
from kvstore.common.codec.losses import unique_dict
from kvstore.common.codec.models import encode_model
from kvstore.common.codec.scalars import encode_scalar

_CONTAINERS: Final = (dict, *COLLECTIONS)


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
    if isinstance(value, _CONTAINERS):
        return _encode_container(value, hint, origin)
    return encode_scalar(value, origin)


def _encode_container(value: Any, hint: Any, origin: type) -> Any:
    if isinstance(value, dict):
        return _encode_dict(value, hint, origin)
    hints = item_hints(hint, origin)
    if hints is None:  # the annotation is not that of a collection
        return value
    return [encode(item, item_hint) for item, item_hint in zip(value, hints, strict=False)]


def _encode_dict(value: dict[Any, Any], hint: Any, origin: type) -> dict[Any, Any]:
    arguments = get_args(hint)
    if origin in MAPPINGS and arguments:
        pairs = []
        for key, item in value.items():
            key_hint = arguments[0]
            item_hint = arguments[1]
            pairs.append((encode_key(key, key_hint), encode(item, item_hint)))
        return unique_dict(pairs)

    hints = field_hints(hint) if issubclass(origin, dict) else {}  # the fields of a TypedDict
    return {name: encode(item, hints.get(name, Any)) for name, item in value.items()}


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


# Dict keys
#
# JSON allows only text as a key:
#
#     annotation         key                  text
#     date               date(2026, 1, 2)     2026-01-02      the encoded key is text already
#     tuple[int, int]    (1, 2)               [1, 2]          any other key is written as JSON
#     int | str          "1"                  1
#     int | str          1                    {"$key": 1}     wrapped, to keep it apart from "1"


def encode_key(key: Any, hint: Any) -> Any:
    """Encode a dict key so that the receiver can restore it from JSON's text."""
    data = encode(key, hint)
    if is_union_with_str(hint):
        return _wrap_unless_text(data)
    if isinstance(data, str):
        return data

    hint, _ = unwrap(hint)
    is_parsed_on_arrival = hint not in (Any, object, str)
    if is_parsed_on_arrival or isinstance(data, list | dict):
        return json.dumps(data)
    return data  # `json` will turn the key into text, and the receiver will keep that text


def _wrap_unless_text(data: Any) -> str:
    if isinstance(data, str) and not data.startswith(WRAPPED_KEY_PREFIX):
        return data
    return json.dumps({KEY_FIELD: data})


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
            return _encode_as(value, alternative, alternatives)

    # Fall back on the value's exact class, in case its instances cannot be compared for equality.
    value_class = type(value)
    if value_class in alternatives and not is_plain(value_class):
        return tagged(encode(value, value_class), value_class)
    return value


def _encode_as(value: Any, alternative: Any, alternatives: list[Any]) -> Any:
    """Encode a value as one type of its union. Raises an exception if the value would not arrive unchanged."""
    data = json.loads(json.dumps(encode(value, alternative)))  # the data as the receiver will see it
    if not _is_same(decode(data, alternative), value):
        raise TypeError("the value is of another type")
    needs_tag = not _is_same(decode_union(data, alternatives), value)
    return tagged(data, alternative) if needs_tag else data


def _is_same(arrived: Any, value: Any) -> bool:
    return type(arrived) is type(value) and bool(arrived == value)
