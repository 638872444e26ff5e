"""Finds what a value loses on its way through JSON: the types of its keys, whole keys, or fields."""

import dataclasses
import json
import re
from collections import Counter
from typing import Any, Final

from kvstore.common.codec.hints import VALUE_FIELD

_CONVERTED_KEY: Final = re.compile(r'"(?:[-\d][-+.e\d]*|true|false|null|NaN|-?Infinity)":')


def unique_dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return a dict of the pairs. Raises ValueError if two of them have the same key."""
    result = dict(pairs)
    if len(result) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"two keys of a dict would both become {key!r}")
    return result


def check_keys(text: str, data: Any = None) -> bool:
    """Return whether `data` has a key that its JSON `text` has as text. Raises ValueError if two keys became one."""
    if not _CONVERTED_KEY.search(text):  # parse only if a key may have been converted to text, which is rare
        return False
    json.loads(text, object_pairs_hook=unique_dict)
    return _has_other_key(data)


def _has_other_key(data: Any) -> bool:
    """Return whether any dict within `data` has a key that is not a str."""
    if isinstance(data, dict):
        if not all(isinstance(key, str) for key in data):
            return True
        return any(map(_has_other_key, data.values()))
    if isinstance(data, list | tuple):
        return any(map(_has_other_key, data))
    return False


def skipped_fields(data: Any, value: Any) -> set[str]:
    """Return the fields in `data` that the dataclasses in the decoded `value` do not have."""
    skipped: set[str] = set()
    if data is value:
        return skipped

    if isinstance(data, dict) and dataclasses.is_dataclass(value):
        names = {field.name for field in dataclasses.fields(value)}
        for name, item in data.get(VALUE_FIELD, data).items():
            if name in names:
                skipped |= skipped_fields(item, getattr(value, name))
            else:
                skipped.add(f"{type(value).__name__}.{name}")
    elif isinstance(data, dict) and isinstance(value, dict):
        skipped.update(*map(skipped_fields, data.values(), value.values()))
    elif isinstance(data, list) and isinstance(value, list | tuple):
        skipped.update(*map(skipped_fields, data, value))
    return skipped
