"""Detects what is lost when a value is sent as JSON: the types of dict keys, colliding keys, or unknown fields."""

import dataclasses
import json
import re
from collections import Counter
from typing import Any, Final

from kvstore.common.codec.hints import TYPE_FIELD, VALUE_FIELD
from kvstore.common.codec.models import field_values, is_model

# A JSON key that may have been a number, a bool or None, such as `"12":` or `"null":`.
_CONVERTED_KEY: Final = re.compile(r'"(?:[-\d][-+.e\d]*|true|false|null|NaN|-?Infinity)":')


def unique_dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return a dict of the pairs. Raises ValueError if two of them have the same key."""
    result = dict(pairs)
    if len(result) < len(pairs):
        counts = Counter(key for key, _ in pairs)
        key, _count = counts.most_common(1)[0]
        raise ValueError(f"two keys of a dict would both become {key!r}")
    return result


def check_keys(text: str, data: Any = None) -> bool:
    """Return whether encoding `data` as the JSON `text` has turned a dict key into a str, as 1 into "1".

    Raises ValueError if two keys of a dict have thereby become the same.
    """
    if not _CONVERTED_KEY.search(text):  # parse only if a key may have been converted to text, which is rare
        return False
    json.loads(text, object_pairs_hook=unique_dict)  # parsed only so that the hook raises for a duplicate
    return _has_non_str_key(data)


def _has_non_str_key(data: Any) -> bool:
    """Return whether any dict within `data` has a key that is not a str."""
    if isinstance(data, dict):
        if not all(isinstance(key, str) for key in data):
            return True
        return any(map(_has_non_str_key, data.values()))
    if isinstance(data, list | tuple):
        return any(map(_has_non_str_key, data))
    return False


def skipped_fields(data: Any, value: Any) -> set[str]:
    """Return the fields in `data` that the dataclasses and pydantic models in the decoded `value` do not have."""
    skipped: set[str] = set()
    if data is value:  # decoding has converted nothing
        return skipped
    if isinstance(data, dict) and data.keys() == {TYPE_FIELD, VALUE_FIELD}:  # the value of a union, with its type
        data = data[VALUE_FIELD]

    if is_model(type(value)) and type(value).__pydantic_root_model__:
        return skipped_fields(data, value.root)
    if isinstance(data, dict) and (fields := _fields(data, value)) is not None:
        for name, item in data.items():
            if name in fields:
                skipped |= skipped_fields(item, fields[name])
            else:
                skipped.add(f"{type(value).__name__}.{name}")
    elif isinstance(data, dict) and isinstance(value, dict):
        skipped.update(*map(skipped_fields, data.values(), value.values(), strict=False))
    elif isinstance(data, list) and isinstance(value, list | tuple):
        skipped.update(*map(skipped_fields, data, value, strict=False))
    elif isinstance(data, list) and isinstance(value, set | frozenset):
        # A set has lost the order of its items, so each is compared with one item of each class.
        samples = {type(item): item for item in value if _fields({}, item) is not None}.values()
        for item in data if samples else ():
            skipped |= min([skipped_fields(item, sample) for sample in samples], key=len)
    return skipped


def _fields(data: dict[str, Any], value: Any) -> dict[str, Any] | None:
    """Return the values of a record by their names in `data`, or None if `value` is no record."""
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return field_values(value, data) if is_model(type(value)) else None
