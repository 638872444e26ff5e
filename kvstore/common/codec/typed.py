"""Converts a value whose sender and receiver both know its annotation.

`hint` is an annotation such as `list[int]`, and `kind` is that annotation without its parameters, such as `list`.

A *plain* type needs no conversion. A *record* is a dataclass or a pydantic model.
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

# If a dict's keys may be str or another type, 1 and "1" must stay apart. So 1 becomes the text '{"$key": 1}'.
_KEY: Final = "$key"
_WRAPPED_KEY_PREFIX: Final = f'{{"{_KEY}":'


_Convert = Callable[[Any, Any], Any]  # `encode` or `decode`


def encode(value: Any, hint: Any) -> Any:
    """Convert a value of the type `hint` to JSON data. A value of another type is left for `json` to check."""
    hint, kind = unwrap(hint)
    if value is None or is_plain(hint):
        return value
    if kind in UNIONS:
        return _encode_union(value, union_members(hint))
    if not isinstance(kind, type):
        is_enum_literal = kind is Literal and isinstance(value, Enum)
        return value.value if is_enum_literal else value
    if is_record(kind) and isinstance(value, kind):
        return _encode_record(value, hint, kind)
    if not isinstance(value, list | tuple | set | frozenset | dict):
        return encode_scalar(value, kind)
    return _convert_items(encode, value, hint, kind)


def decode(data: Any, hint: Any) -> Any:
    """Return the value of the type `hint` that `data` stands for. Raises an exception if it cannot be one."""
    hint, kind = unwrap(hint)
    if data is None or is_plain(hint):
        return data
    if kind in UNIONS:
        return _decode_union(data, union_members(hint))
    if not isinstance(kind, type):
        return _decode_literal(data, hint)
    if is_record(kind):
        return _decode_record(data, hint, kind)

    items = _convert_items(decode, data, hint, kind)  # a scalar passes through unchanged
    is_set_or_tuple = kind in SETS or issubclass(kind, tuple)
    if is_set_or_tuple and isinstance(data, list):
        return _set_or_tuple(items, kind)
    return decode_scalar(items, kind)  # a list or a dict passes through unchanged


def _decode_literal(data: Any, hint: Any) -> Any:
    """Of the annotations that are not classes, only a Literal of enum members needs decoding."""
    for choice in get_args(hint):
        if isinstance(choice, Enum) and choice.value == data:
            return choice
    return data


# Containers


def _convert_items(convert: _Convert, value: Any, hint: Any, kind: type) -> Any:
    """Convert the items of a container. A value that does not match the container type `hint` is left unchanged."""
    if isinstance(value, dict):
        return _dict_items(convert, value, hint, kind)
    if not isinstance(value, list | tuple | set | frozenset):
        return value

    arguments = get_args(hint)
    has_fixed_length = issubclass(kind, tuple) and ... not in arguments
    if has_fixed_length:
        declared = field_hints(hint).values() if _is_named_tuple(kind) else arguments
        item_hints = chain(declared, repeat(Any))  # surplus items are left unchanged
        return list(map(convert, value, item_hints))
    if kind in (tuple, *SEQUENCES, *SETS):
        item_hint = arguments[0] if arguments else Any
        return [convert(item, item_hint) for item in value]
    return value


def _dict_items(convert: _Convert, value: dict[Any, Any], hint: Any, kind: type) -> dict[Any, Any]:
    arguments = get_args(hint)
    if kind in MAPPINGS and arguments:
        convert_key = encode_key if convert is encode else _decode_key
        # The arguments are the key's type and the value's type.
        pairs = [(convert_key(key, arguments[0]), convert(item, arguments[1])) for key, item in value.items()]
        return unique_dict(pairs)

    hints = field_hints(hint) if issubclass(kind, dict) else {}  # the fields of a TypedDict
    return {name: convert(item, hints.get(name, Any)) for name, item in value.items()}


def _set_or_tuple(items: list[Any], kind: type) -> Any:
    if _is_named_tuple(kind):
        return kind(*items)
    container = SETS.get(kind, tuple)
    return container(items)


def _is_named_tuple(kind: type) -> bool:
    return hasattr(kind, "_fields")


def _is_union_with_str(hint: Any) -> bool:
    hint, kind = unwrap(hint)
    return kind in UNIONS and str in union_members(hint)


def encode_key(key: Any, hint: Any) -> Any:
    """Encode a dict key so that `_decode_key` can restore it from JSON's text."""
    data = encode(key, hint)
    is_text = isinstance(data, str)
    if _is_union_with_str(hint):
        if is_text and not data.startswith(_WRAPPED_KEY_PREFIX):
            return data
        return json.dumps({_KEY: data})
    if is_text:
        return data

    hint, _ = unwrap(hint)
    is_parsed_on_arrival = hint not in (Any, object, str)
    if is_parsed_on_arrival or isinstance(data, list | dict):
        return json.dumps(data)
    return data


def _decode_key(text: str, hint: Any) -> Any:
    """Decode a dict key. JSON turns all keys into text, so a key of another type has to be parsed first."""
    if _is_union_with_str(hint):
        data = json.loads(text)[_KEY] if text.startswith(_WRAPPED_KEY_PREFIX) else text
        return decode(data, hint)

    hint, kind = unwrap(hint)
    if kind in (int, float, bool, bytes, tuple, frozenset, timedelta, *UNIONS):  # such a key is usually JSON in text
        with suppress(ValueError):
            return decode(json.loads(text), hint)

    # Other keys are usually plain text, such as a date. Some are still JSON, such as an enum of numbers.
    try:
        return decode(text, hint)
    except (ValueError, TypeError) as error:
        with suppress(ValueError):
            return decode(json.loads(text), hint)
        raise error


# Dataclasses and pydantic models


def _encode_record(value: Any, hint: Any, kind: type) -> Any:
    # For pydantic, `Page[int]` is a subclass of `Page`. An instance of the plain `Page` is accepted for it.
    generic_model = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin")
    if type(value) not in (kind, generic_model):
        raise TypeError(f"a {type(value).__name__} would arrive as a {kind.__name__}; name its class in the annotation")
    if dataclasses.is_dataclass(kind):
        hints = field_hints(hint)
        names = [field.name for field in dataclasses.fields(kind)]
        return {name: encode(getattr(value, name), hints[name]) for name in names if hasattr(value, name)}
    return encode_model(value, kind)


def _decode_record(data: Any, hint: Any, kind: type[Any]) -> Any:
    if not dataclasses.is_dataclass(kind):
        return kind.model_validate_json(json.dumps(data))
    if not isinstance(data, dict):
        raise TypeError(f"{data!r} is not a {kind.__name__}")

    hints = field_hints(hint)
    # Unknown fields are skipped, so that submitters can be deployed before workers.
    fields = [field for field in dataclasses.fields(kind) if field.name in data]
    values = {field: decode(data[field.name], hints[field.name]) for field in fields}
    record = kind(**{field.name: value for field, value in values.items() if field.init})
    for field, value in values.items():
        if not field.init:
            object.__setattr__(record, field.name, value)  # the class may be frozen
    return record


# Unions


def _encode_union(value: Any, members: list[Any]) -> Any:
    """Encode a value as the first type of the union that decodes back to the same value.

    The data is tagged with that type's name, unless the decoder would choose that type anyway.
    """
    if len(members) == 1:
        return encode(value, members[0])
    for member in members:
        with suppress(Exception):  # the value is not of this type
            data = json.loads(json.dumps(encode(value, member)))  # the data as the receiver will see it
            if _is_same(decode(data, member), value):
                if _is_same(_decode_union(data, members), value):
                    return data
                return tagged(data, member)

    # Fall back on the value's exact class, in case its instances cannot be compared for equality.
    value_class = type(value)
    if value_class in members and not is_plain(value_class):
        return tagged(encode(value, value_class), value_class)
    return value


def _is_same(arrived: Any, value: Any) -> bool:
    return type(arrived) is type(value) and bool(arrived == value)


def _decode_union(data: Any, members: list[Any]) -> Any:
    """Decode as the type in the data's tag. Without a tag, prefer a plain type, and then the first that fits."""
    if isinstance(data, dict) and data.keys() == {TYPE_FIELD, VALUE_FIELD}:
        named = [member for member in members if type_name(member) == data[TYPE_FIELD]]
        members = named or members  # an unknown name is ignored
        data = data[VALUE_FIELD]
    if len(members) == 1:
        return decode(data, members[0])

    plain_kinds = [kind_of(member) for member in members if is_plain(member)]
    if any(kind in (type(data), Any, object) for kind in plain_kinds):
        return data

    for member in members:
        with suppress(Exception):  # the data is not of this type
            value = decode(data, member)
            if value is not data:  # `decode` may also return data of another type unchanged
                return value
    return data
