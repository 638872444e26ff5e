"""Converts a value whose type only the receiver declares, such as that of a signal."""

import json
from contextlib import suppress
from typing import Any

from kvstore.common.codec.decoding import decode
from kvstore.common.codec.encoding import encode, encode_key
from kvstore.common.codec.hints import UNIONS, is_plain, is_record, origin_of, tagged, union_members, unwrap
from kvstore.common.codec.losses import check_keys, skipped_fields, unique_dict
from kvstore.common.codec.misplaced_text import has_misplaced_text


def dump_untyped(value: Any, hint: Any = None) -> bytes:
    """Return JSON for a receiver that chooses the type. `hint` is that type, if the sender knows it.

    If JSON has turned a dict key into a str, a space is appended. Parsers skip it, and `key_warning` looks for it.
    """
    data = encode_untyped(value) if hint is None else encode_tagged(value, hint)
    text = json.dumps(data, separators=(",", ":"))
    # Search the original value too, since encoding may already have turned some keys into text.
    has_converted_keys = check_keys(text, [data, value])
    if has_converted_keys:
        text += " "
    return text.encode()


def change_of(value: Any, hint: Any = None) -> str:
    """Return how a value that `dump_untyped` accepts would arrive changed, or "" if it would not."""
    data = encode_untyped(value) if hint is None else encode_tagged(value, hint)
    text = json.dumps(data, separators=(",", ":"))
    if check_keys(text, data):
        return "has a dict whose keys would arrive as text; give a type such as kind=dict[int, str]"
    if hint is None:
        return ""

    data = json.loads(text)
    try:
        arrived = decode_untagged(data, hint)
    except Exception as error:  # constructors and validators may raise anything
        return f"does not fit its kind: {error}"
    return loss_of(data, arrived, hint)


def loss_of(data: Any, arrived: Any, hint: Any) -> str:
    """Return how `arrived`, which is `data` decoded as `hint`, differs from what was meant, or "" if it does not."""
    if skipped := skipped_fields(data, arrived):
        return f"has fields that its kind lacks: {', '.join(sorted(skipped))}"
    if has_misplaced_text(arrived, hint):
        return "has text where its kind declares a number, a bool or a container"
    return ""


def key_warning(what: str, data: bytes, hint: Any) -> str:
    """Return a warning if the keys that `dump_untyped` has converted stay text in the type `hint`, or ""."""
    if data.endswith(b" ") and is_plain(hint):
        return f"the keys of a dict in {what} arrive as text; ask for a type such as dict[int, str]"
    return ""


def encode_untyped(value: Any) -> Any:
    """Like `encode`, but for a value without an annotation. Each nested value is encoded by its own class."""
    data = value
    if not isinstance(value, list | tuple | set | frozenset | dict):
        data = encode(value, type(value))

    if isinstance(data, dict):
        pairs = []
        for key, item in data.items():
            encoded_key = encode_key(encode_untyped(key), Any)
            pairs.append((encoded_key, encode_untyped(item)))
        return unique_dict(pairs)
    if isinstance(data, list | tuple | set | frozenset):
        return [encode_untyped(item) for item in data]
    return data


def encode_tagged(value: Any, hint: Any) -> Any:
    """Like `encode`, but always tag a record in a union with its class, so that the receiver need not guess."""
    value_class = type(value)
    if value_class in _records_in_union(hint):
        return tagged(encode(value, value_class), value_class)
    return encode(value, hint)


def decode_untagged(data: Any, hint: Any) -> Any:
    """Like `decode`, but for data whose sender did not know `hint`.

    For a union of several dataclasses or models, choose the class whose fields match the data exactly.
    """
    records = _records_in_union(hint)
    if len(records) < 2:
        return decode(data, hint)

    matches = []
    for record in records:
        with suppress(Exception):  # the data is not of this type
            value = decode(data, record)
            if encode_untyped(value) == data:  # no field was dropped or filled in
                matches.append(value)

    if not matches:
        return decode(data, hint)
    if len(matches) > 1:
        names = " and ".join(type(match).__name__ for match in matches)
        raise ValueError(f"it fits {names}; send it with the union as kind=")
    return matches[0]


def _records_in_union(hint: Any) -> list[Any]:
    """Return the dataclasses and pydantic models in a union. The list is empty for any other annotation."""
    union, origin = unwrap(hint)
    if origin not in UNIONS:
        return []
    return [member for member in union_members(union) if is_record(origin_of(member))]
