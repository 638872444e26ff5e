"""Digests of arguments, by which an operation finds its entries in the journal.

A digest must be the same in every process and every release, or the steps of existing runs would run again.
"""

import dataclasses
import json
from base64 import b64encode
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import blake2b
from json.encoder import encode_basestring_ascii
from pathlib import PurePath
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

from kvstore.common.codec.models import encode_model, is_model

Fields: TypeAlias = Callable[[Any], dict[str, str]]  # returns the texts of a dataclass's or model's fields, by name


class Arguments(NamedTuple):
    """The values that identify a call of a step or a child."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    positional_names: Callable[[], list[str]] = list  # only error messages need them


def changed_fields(record: Any) -> dict[str, str]:
    """Return the texts of the fields of a dataclass or a model that differ from their defaults.

    The others do not count, so that a class may get a new field with a default.
    """
    texts = {}
    for name, default in defaults_of(record).items():
        if getattr(record, name, default) != default:
            texts[name] = field_text(record, name, changed_fields)
    return texts


def digest(*values: object) -> str:
    """Return 128 bits as hexadecimal text. Raises TypeError if a value is not data."""
    texts = [
        encode_basestring_ascii(value) if type(value) is str else text_of(value, changed_fields) for value in values
    ]
    return blake2b(f"[{','.join(texts)}]".encode(), digest_size=16).hexdigest()


def short_digest(*values: object) -> int:
    """Return 64 bits for values that consist of text and integers."""
    return int.from_bytes(blake2b(ascii(values).encode(), digest_size=8).digest())


def text_of(value: Any, fields: Fields) -> str:  # noqa: PLR0911
    """Return a text that does not depend on the order of a dict or a set."""
    kind = type(value)  # the most frequent types take a fast path, since each step needs several digests
    if kind is int:
        return repr(value)
    if kind is tuple or kind is list:
        return f"[{','.join([text_of(item, fields) for item in value])}]"
    if kind is str:
        return encode_basestring_ascii(value)
    if kind is dict and not value:
        return "{}"

    if isinstance(value, Enum):
        return f"{type(value).__name__}:{text_of(value.value, fields)}"
    if value is None or isinstance(value, str | int | float):
        return json.dumps(value)
    if isinstance(value, list | tuple):
        name = kind.__name__ if hasattr(value, "_fields") else ""  # the type's name counts only for a named tuple
        return f"{name}[{','.join([text_of(item, fields) for item in value])}]"
    if isinstance(value, Mapping):
        pairs = sorted(f"{text_of(key, fields)}:{text_of(item, fields)}" for key, item in value.items())
        return "{" + ",".join(pairs) + "}"
    if isinstance(value, set | frozenset):
        return f"({','.join(sorted([text_of(item, fields) for item in value]))})"
    if isinstance(value, bytes | bytearray):
        return f"<{b64encode(value).decode()}>"
    if isinstance(value, date | time | timedelta | Decimal | UUID | PurePath):
        return json.dumps(str(value))
    pairs = sorted(f"{encode_basestring_ascii(name)}:{text}" for name, text in fields(value).items())
    return kind.__name__ + "{" + ",".join(pairs) + "}"


def field_text(record: Any, name: str, fields: Fields) -> str:
    value = getattr(record, name)
    try:
        return text_of(value, fields)
    except TypeError:
        if not is_model(type(record)):
            raise
    return text_of(_without_order_of_sets(value, _serialized_field(record, name)), fields)


def _serialized_field(model: Any, name: str) -> Any:
    """Return a field that only its model can serialize, such as a URL. Raises TypeError unless a task could get it."""
    try:
        encode_model(model, type(model))
    except ValueError as error:
        raise TypeError(f"the field {name} of a {type(model).__name__} is not data") from error
    data = model.model_dump(mode="json", by_alias=False, round_trip=True)
    has_named_fields = isinstance(data, dict) and not model.__pydantic_root_model__
    return data.get(name, data) if has_named_fields else data


def _without_order_of_sets(value: Any, data: Any) -> Any:
    """Sort the lists in a value's JSON data that stand for sets, whose order differs between processes."""
    if not isinstance(value, Collection) or not isinstance(data, list | dict) or len(value) != len(data):
        return data
    if isinstance(value, dict) and isinstance(data, dict):
        return dict(zip(data, map(_without_order_of_sets, value.values(), data.values(), strict=False), strict=True))
    if isinstance(data, dict):
        return data
    items = list(map(_without_order_of_sets, value, data, strict=False))
    return sorted(items, key=json.dumps) if isinstance(value, set | frozenset) else items


def defaults_of(value: Any) -> dict[str, Any]:
    """Return the default of each field of a dataclass or a Pydantic model."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: _default_of(field) for field in dataclasses.fields(value)}
    if not is_model(kind):
        raise TypeError(f"a {kind.__name__} is not data")

    defaults = {name: _default_of(field) for name, field in kind.model_fields.items()}
    for name in value.model_extra or ():
        defaults[name] = dataclasses.MISSING
    return defaults


def _default_of(field: Any) -> Any:
    if field.default_factory in (list, dict, set):  # any other factory may return a new value each time
        return field.default_factory()
    return field.default
