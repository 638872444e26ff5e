"""Converts arguments and results to JSON data and back, as their type annotations say.

A payload never names a class to import. It can only become an instance of a type that the function declares. Values
that are JSON data already are left as they are.
"""

import dataclasses
import json
import re
import sys
from base64 import b64decode, b64encode
from collections import Counter, abc
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Final, Literal, NewType, TypeVar, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from kvstore.common.codec.models import encode_model, is_model

# The field name that marks base64-encoded bytes. Older programs pass a plain str for bytes, so the marker is needed.
_BYTES: Final = "$base64"
_TYPE, _VALUE = "$type", "$value"  # a tagged union value has these two fields: its type's name and its data
_KEY: Final = "$key"  # wraps a dict key that would otherwise be decoded as a str
_WRAPPED_KEY: Final = f'{{"{_KEY}":'
_CONVERTED_KEY: Final = re.compile(r'"(?:[-\d][-+.e\d]*|true|false|null|NaN|-?Infinity)":')

_JSON: Final = (str, int, float, bool, NoneType, list, dict)
_SEQUENCES: Final = (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)
_SETS: Final[dict[Any, type]] = {set: set, frozenset: frozenset, abc.Set: set, abc.MutableSet: set}
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)

_Convert = Callable[[Any, Any], Any]  # `encode` or `decode`


def resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluate an annotation. If that fails, as for a name that is imported under TYPE_CHECKING, return `Any`."""
    try:
        return get_type_hints(SimpleNamespace(__annotations__={"value": annotation}), namespace)["value"]
    except Exception:  # an annotation can be any expression
        return Any


def is_plain(hint: Any) -> bool:
    """Whether values of this type certainly need no conversion."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in _MAPPINGS:
        return not arguments or (arguments[0] in (str, Any) and is_plain(arguments[1]))
    if origin in (*_SEQUENCES, Union, UnionType):
        return all(map(is_plain, arguments))
    return hint is Any or hint is object or hint in _JSON


def encode(value: Any, hint: Any) -> Any:
    """Convert a value of the type `hint` to JSON data. A value of another type is left for `json` to check."""
    hint, kind = _unwrap(hint)
    if value is None or is_plain(hint):
        return value
    if kind in (Union, UnionType):
        return _encode_union(value, _members(hint))
    if not isinstance(kind, type):
        return value.value if kind is Literal and isinstance(value, Enum) else value
    if _is_record(kind) and isinstance(value, kind):
        return _encode_record(value, hint, kind)
    if not isinstance(value, list | tuple | set | frozenset | dict):
        return _encode_scalar(value, kind)
    return _items(encode, value, hint, kind)


def decode(data: Any, hint: Any) -> Any:
    """Return the value of the type `hint` that `data` stands for. Raises an exception if it cannot be one."""
    hint, kind = _unwrap(hint)
    if data is None or is_plain(hint):
        return data
    if kind in (Union, UnionType):
        return _decode_union(data, _members(hint))
    if not isinstance(kind, type):  # not a class; only a Literal of enum members needs decoding
        return next((one for one in get_args(hint) if isinstance(one, Enum) and one.value == data), data)
    if _is_record(kind):
        return _decode_record(data, hint, kind)
    if isinstance(data, list) and (kind in _SETS or issubclass(kind, tuple)):
        items = _items(decode, data, hint, kind)
        return kind(*items) if hasattr(kind, "_fields") else _SETS.get(kind, tuple)(items)
    return _decode_scalar(_items(decode, data, hint, kind), kind)


def encode_untyped(value: Any) -> Any:
    """Like `encode`, for a value without an annotation: each part of it is converted as its own class says."""
    data = value if isinstance(value, list | tuple | set | frozenset | dict) else encode(value, type(value))
    if isinstance(data, dict):
        return _dict([(_encode_key(encode_untyped(key), Any), encode_untyped(item)) for key, item in data.items()])
    return [encode_untyped(item) for item in data] if isinstance(data, list | tuple | set | frozenset) else data


def encode_tagged(value: Any, hint: Any) -> Any:
    """Like `encode`, but a class in a union is always named, so that `decode_untagged` does not have to guess it."""
    union, kind = _unwrap(hint)
    if kind in (Union, UnionType) and type(value) in _members(union) and _is_record(type(value)):
        return {_TYPE: _name(type(value)), _VALUE: encode(value, type(value))}
    return encode(value, hint)


def decode_untagged(data: Any, hint: Any) -> Any:
    """Like `decode`, for data whose sender did not know `hint`. In a union of classes, the fields choose the class."""
    union, kind = _unwrap(hint)
    records = [one for one in _members(union) if _is_record(_unwrap(one)[1])] if kind in (Union, UnionType) else []
    exact = []
    for member in records if len(records) > 1 else ():
        with suppress(Exception):  # the data is not of this type
            if encode_untyped(value := decode(data, member)) == data:
                exact.append(value)
    if len(exact) > 1:
        names = " and ".join([type(one).__name__ for one in exact])
        raise ValueError(f"it fits {names}; send it with the union as kind=")
    return exact[0] if exact else decode(data, hint)


def dump_untyped(value: Any, hint: Any = None) -> bytes:
    """Return JSON for a receiver that chooses the type. A final space, which parsers skip, marks converted keys."""
    data = encode_untyped(value) if hint is None else encode_tagged(value, hint)
    text = json.dumps(data, separators=(",", ":"))
    return text.encode() + b" " * check_keys(text, [data, value])


def key_warning(what: str, data: bytes, hint: Any) -> str:
    """Return a warning if the keys that `dump_untyped` has converted stay text in the type `hint`, or ""."""
    stay_text = data.endswith(b" ") and is_plain(hint)
    return f"the keys of a dict in {what} arrive as text; ask for a type such as dict[int, str]" if stay_text else ""


def check_keys(text: str, data: Any = None) -> bool:
    """Return whether `data` has a key that its JSON `text` has as text. Raises ValueError if two keys became one."""
    if not _CONVERTED_KEY.search(text):  # parse only if a key may have been converted to text, which is rare
        return False
    json.loads(text, object_pairs_hook=_dict)
    return _has_other_key(data)


def _has_other_key(data: Any) -> bool:
    if isinstance(data, dict):
        return any(not isinstance(key, str) or _has_other_key(item) for key, item in data.items())
    return isinstance(data, list | tuple) and any(map(_has_other_key, data))


def skipped_fields(data: Any, value: Any) -> set[str]:
    """Return the fields in `data` that the dataclasses in the decoded `value` do not have."""
    if data is value:
        return set()
    if dataclasses.is_dataclass(value) and isinstance(data, dict):
        data = data.get(_VALUE, data)
        own = {one.name for one in dataclasses.fields(value)}
        inner = [skipped_fields(data[name], getattr(value, name)) for name in own & data.keys()]
        return {f"{type(value).__name__}.{name}" for name in data.keys() - own}.union(*inner)
    if isinstance(data, dict) and isinstance(value, dict):
        data = list(data.values())
        value = list(value.values())
    is_nested = isinstance(data, list) and isinstance(value, list | tuple)
    return set().union(*map(skipped_fields, data, value)) if is_nested else set()


def _unwrap(hint: Any) -> tuple[Any, Any]:
    """Return the type behind any aliases, and that type without its parameters."""
    while isinstance(hint, NewType) or type(hint).__name__ == "TypeAliasType":
        hint = hint.__supertype__ if isinstance(hint, NewType) else resolve(hint.__value__, {})
    return hint, get_origin(hint) or hint


# Single values


def _encode_scalar(value: Any, kind: type) -> Any:
    if kind in (bytes, bytearray) and isinstance(value, bytes | bytearray):
        return {_BYTES: b64encode(value).decode()}
    if not isinstance(value, kind):
        return value
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    return str(value) if isinstance(value, Decimal | UUID | PurePath) else value


def _decode_scalar(data: Any, kind: type[Any]) -> Any:
    if kind in (bytes, bytearray) and isinstance(data, dict):
        return kind(b64decode(data[_BYTES], validate=True))
    if issubclass(kind, Enum):
        return kind(tuple(data) if isinstance(data, list) else data)
    if issubclass(kind, datetime | date | time):
        return kind.fromisoformat(data)
    if issubclass(kind, timedelta):
        return kind(seconds=data)
    if issubclass(kind, Decimal | UUID):
        try:
            return kind(str(data))
        except (ArithmeticError, ValueError):
            raise ValueError(f"{data!r} is not a {kind.__name__}") from None
    return kind(data) if issubclass(kind, PurePath) else data


# Containers


def _items(convert: _Convert, value: Any, hint: Any, kind: type) -> Any:
    """Convert the items of a container. A value that does not match the container type `hint` is left unchanged."""
    arguments = get_args(hint)
    if isinstance(value, dict):
        if kind in _MAPPINGS and arguments:
            key = _encode_key if convert is encode else _decode_key
            return _dict([(key(name, arguments[0]), convert(item, arguments[1])) for name, item in value.items()])
        fields = _fields(hint) if issubclass(kind, dict) else {}  # the fields of a TypedDict
        return {name: convert(item, fields.get(name, Any)) for name, item in value.items()}
    if not isinstance(value, list | tuple | set | frozenset):
        return value
    if issubclass(kind, tuple) and ... not in arguments:
        hints = list(_fields(hint).values() if hasattr(kind, "_fields") else arguments)
        return [convert(item, hints[at] if at < len(hints) else Any) for at, item in enumerate(value)]
    if kind is tuple or kind in _SEQUENCES or kind in _SETS:
        return [convert(item, arguments[0] if arguments else Any) for item in value]
    return value


def _dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    made = dict(pairs)
    if len(made) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"two keys of a dict would both become {key!r}")
    return made


def _is_union_with_str(hint: Any) -> bool:
    hint, kind = _unwrap(hint)
    return kind in (Union, UnionType) and str in _members(hint)


def _encode_key(key: Any, hint: Any) -> Any:
    data = encode(key, hint)
    if _is_union_with_str(hint) and (not isinstance(data, str) or data.startswith(_WRAPPED_KEY)):
        return json.dumps({_KEY: data})
    is_typed = _unwrap(hint)[0] not in (Any, object, str) and not isinstance(data, str)
    return json.dumps(data) if is_typed or isinstance(data, list | dict) else data


def _decode_key(text: str, hint: Any) -> Any:
    """Decode a dict key. JSON turns all keys into text, so a key of another type has to be parsed first."""
    if _is_union_with_str(hint):
        return decode(json.loads(text)[_KEY] if text.startswith(_WRAPPED_KEY) else text, hint)
    hint, kind = _unwrap(hint)
    if kind in (int, float, bool, bytes, tuple, frozenset, timedelta, Union, UnionType):
        with suppress(ValueError):
            return decode(json.loads(text), hint)
    try:
        return decode(text, hint)
    except (ValueError, TypeError) as error:
        with suppress(ValueError):
            return decode(json.loads(text), hint)
        raise error


# Dataclasses and pydantic models


def _is_record(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or is_model(kind)


@lru_cache(maxsize=1024)
def _fields(hint: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with the parameters of a generic class filled in."""
    kind = get_origin(hint) or hint
    given = dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))
    fields = {}
    for base in reversed(kind.__mro__):
        namespace = {**getattr(sys.modules.get(base.__module__), "__dict__", {}), base.__name__: base}
        for name, annotation in getattr(base, "__annotations__", {}).items():
            fields[name] = _substitute(resolve(annotation, namespace), given)
    return fields


def _substitute(hint: Any, given: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return given.get(hint, Any)
    parameters = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    return hint[tuple(given.get(one, Any) for one in parameters)] if parameters else hint


def _encode_record(value: Any, hint: Any, kind: type) -> Any:
    if type(value) is not kind and getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") is not type(value):
        raise TypeError(f"a {type(value).__name__} would arrive as a {kind.__name__}; name its class in the annotation")
    if dataclasses.is_dataclass(kind):
        hints = _fields(hint)
        names = [field.name for field in dataclasses.fields(kind)]
        return {name: encode(getattr(value, name), hints[name]) for name in names if hasattr(value, name)}
    return encode_model(value, kind)


def _decode_record(data: Any, hint: Any, kind: type[Any]) -> Any:
    if not dataclasses.is_dataclass(kind):
        return kind.model_validate_json(json.dumps(data))
    if not isinstance(data, dict):
        raise TypeError(f"{data!r} is not a {kind.__name__}")
    hints = _fields(hint)
    # Unknown fields are skipped, so that submitters can be deployed before workers.
    values = {one: decode(data[one.name], hints[one.name]) for one in dataclasses.fields(kind) if one.name in data}
    made = kind(**{field.name: value for field, value in values.items() if field.init})
    for field, value in values.items():
        if not field.init:
            object.__setattr__(made, field.name, value)  # the class may be frozen
    return made


# Unions


def _members(hint: Any) -> list[Any]:
    return [_unwrap(one)[0] for one in get_args(hint) if one is not NoneType]


def _name(hint: Any) -> str:
    arguments = get_args(hint)
    name = getattr(get_origin(hint) or hint, "__name__", str(hint))
    return f"{name}[{','.join(map(_name, arguments))}]" if arguments else name


def _encode_union(value: Any, members: list[Any]) -> Any:
    """Encode a value as the first type of the union that decodes back to the same value.

    The data is tagged with that type's name, unless the decoder would choose that type anyway.
    """
    if len(members) == 1:
        return encode(value, members[0])
    for member in members:
        with suppress(Exception):  # the value is not of this type
            data = json.loads(json.dumps(encode(value, member)))
            if _is_same(decode(data, member), value):
                is_guessed = _is_same(_decode_union(data, members), value)
                return data if is_guessed else {_TYPE: _name(member), _VALUE: data}
    # Fall back on the value's exact class, in case its instances cannot be compared for equality.
    exact = [member for member in members if member is type(value)]
    return {_TYPE: _name(exact[0]), _VALUE: encode(value, exact[0])} if exact and not is_plain(exact[0]) else value


def _is_same(arrived: Any, value: Any) -> bool:
    return type(arrived) is type(value) and bool(arrived == value)


def _decode_union(data: Any, members: list[Any]) -> Any:
    if isinstance(data, dict) and data.keys() == {_TYPE, _VALUE}:
        members = [one for one in members if _name(one) == data[_TYPE]] or members
        data = data[_VALUE]
    if len(members) == 1:
        return decode(data, members[0])
    if any(is_plain(one) and _unwrap(one)[1] in (type(data), Any, object) for one in members):
        return data
    for member in members:
        with suppress(Exception):  # the data is not of this type
            value = decode(data, member)
            if value is not data:
                return value
    return data
