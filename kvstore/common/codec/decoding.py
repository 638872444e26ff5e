"""Converts JSON `data` back to the Python `value` that encoding.py has made it from.

    decode(["2026-01-02"], set[date])   ->  {date(2026, 1, 2)}

`hint` is an annotation such as `set[date]`, and `origin` is that annotation without its parameters, such as `set`.
A *plain* type, such as `list[int]`, needs no conversion. A *record* is a dataclass or a pydantic model.
"""

import dataclasses
import json
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from typing import Any, Final, get_args

from kvstore.common.codec.hints import (
    COLLECTIONS,
    KEY_FIELD,
    MAPPINGS,
    SET_CLASSES,
    SETS,
    TYPE_FIELD,
    UNIONS,
    VALUE_FIELD,
    WRAPPED_KEY_PREFIX,
    field_hints,
    is_named,
    is_named_tuple,
    is_plain,
    is_record,
    is_union_with_str,
    item_hints,
    origin_of,
    union_members,
    unwrap,
)
from kvstore.common.codec.losses import unique_dict
from kvstore.common.codec.scalars import decode_scalar

# The types of dict keys that are usually written as JSON
_JSON_KEY_TYPES: Final = (int, float, bool, bytes, tuple, frozenset, timedelta, *UNIONS)


def decode(data: Any, hint: Any) -> Any:
    """Return the value of the type `hint` that `data` stands for. Raises an exception if it cannot be one."""
    hint, origin = unwrap(hint)
    if data is None or is_plain(hint):
        return data
    if origin in UNIONS:
        return decode_union(data, union_members(hint))
    if not isinstance(origin, type):
        return _decode_literal(data, hint)
    if is_record(origin):
        return _decode_record(data, hint, origin)

    is_set_or_tuple = origin in SETS or issubclass(origin, tuple)  # JSON has turned it into a list
    if is_set_or_tuple and isinstance(data, list):
        return _make_set_or_tuple(_decode_items(data, hint, origin), origin)

    # A scalar can look like a container: bytes are encoded as a dict, and an enum's value may be a list.
    if isinstance(data, dict):
        data = _decode_dict(data, hint, origin)
    elif isinstance(data, COLLECTIONS):
        data = _decode_items(data, hint, origin)
    return decode_scalar(data, origin)  # leaves a real container as it is


def _decode_literal(data: Any, hint: Any) -> Any:
    """Decode data whose annotation is not a class. Only a Literal of enum members needs a conversion."""
    for choice in get_args(hint):
        if isinstance(choice, Enum) and choice.value == data:
            return choice
    return data


def _decode_record(data: Any, hint: Any, origin: type[Any]) -> Any:
    if not dataclasses.is_dataclass(origin):
        return origin.model_validate_json(json.dumps(data))
    if not isinstance(data, dict):
        raise TypeError(f"{data!r} is not a {origin.__name__}")

    hints = field_hints(hint)
    # Unknown fields are skipped. A caller that must not lose them asks `skipped_fields`.
    fields = [field for field in dataclasses.fields(origin) if field.name in data]
    values = {field: decode(data[field.name], hints[field.name]) for field in fields}
    record = origin(**{field.name: value for field, value in values.items() if field.init})
    for field, value in values.items():
        if not field.init:
            object.__setattr__(record, field.name, value)  # the class may be frozen
    return record


# Containers


def _make_set_or_tuple(items: list[Any], origin: type) -> Any:
    if is_named_tuple(origin):
        return origin(*items)
    container = SET_CLASSES.get(origin, tuple)
    return container(items)


def _decode_items(items: Any, hint: Any, origin: type) -> Any:
    hints = item_hints(hint, origin)
    if hints is None:  # the annotation is not that of a collection
        return items
    return [decode(item, item_hint) for item, item_hint in zip(items, hints, strict=False)]


def _decode_dict(data: dict[Any, Any], hint: Any, origin: type) -> dict[Any, Any]:
    arguments = get_args(hint)
    if origin in MAPPINGS and arguments:
        pairs = []
        for key, item in data.items():
            key_hint = arguments[0]
            item_hint = arguments[1]
            pairs.append((_decode_key(key, key_hint), decode(item, item_hint)))
        return unique_dict(pairs)

    hints = field_hints(hint) if issubclass(origin, dict) else {}  # the fields of a TypedDict
    return {name: decode(item, hints.get(name, Any)) for name, item in data.items()}


def _decode_key(text: str, hint: Any) -> Any:
    """Decode a dict key. JSON turns all keys into text, so a key of another type has to be parsed first."""
    if is_union_with_str(hint):
        data = json.loads(text)[KEY_FIELD] if text.startswith(WRAPPED_KEY_PREFIX) else text
        return decode(data, hint)

    hint, origin = unwrap(hint)
    if origin in _JSON_KEY_TYPES:
        with suppress(ValueError):  # a key of a union such as `int | date` may still be plain text
            return decode(json.loads(text), hint)
    return _decode_text_key(text, hint)


def _decode_text_key(text: str, hint: Any) -> Any:
    """Decode a key that is usually plain text, such as a date, but may be JSON, such as an enum of numbers."""
    try:
        return decode(text, hint)
    except (ValueError, TypeError) as error:
        with suppress(ValueError):
            return decode(json.loads(text), hint)
        raise error  # the text is not JSON either, so the first error says more


# Unions


def decode_union(data: Any, alternatives: list[Any]) -> Any:
    """Decode as the type in the data's tag. Without a tag, prefer a plain type, and then the first that fits."""
    if isinstance(data, dict) and data.keys() == {TYPE_FIELD, VALUE_FIELD}:
        named = [alternative for alternative in alternatives if is_named(alternative, data[TYPE_FIELD])]
        if named:  # an unknown name is ignored
            alternatives = named
        data = data[VALUE_FIELD]
    if len(alternatives) == 1:
        return decode(data, alternatives[0])
    if _fits_plain_type(data, alternatives):
        return data
    return _decode_as_first_fit(data, alternatives)


def _fits_plain_type(data: Any, alternatives: list[Any]) -> bool:
    plain_origins = [origin_of(alternative) for alternative in alternatives if is_plain(alternative)]
    return any(origin in (type(data), Any, object) for origin in plain_origins)


def _decode_as_first_fit(data: Any, alternatives: list[Any]) -> Any:
    for alternative in alternatives:
        with suppress(Exception):  # the data is not of this type
            value = decode(data, alternative)
            is_converted = value is not data  # for data of another type, `decode` either raises or returns the data
            if is_converted:
                return value
    return data
