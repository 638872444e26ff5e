"""Describes the arguments of a strict run's steps and children.

A call's identity omits the fields that have their defaults, so that a class may get a new field. But then a change of
a default changes the identity. So an entry's stamp is followed by *value hashes*, which include all fields: one of the
whole call, by which a replay finds the recorded identity, and one of each argument, for error messages.
"""

import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final
from zlib import crc32

from kvstore.common.codec.models import encode_model, is_model
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.identity import Arguments, Fields, defaults_of, short_digest, text_of
from kvstore.tasks.workflows.journal.entries import STRICT_STAMP, stamp_of
from kvstore.tasks.workflows.strict.stamps import Stamp

ARGUMENTS_MAX: Final = 16  # further arguments get no hash of their own


def value_hashes(kind: str, name: str, arguments: Arguments) -> list[int]:
    texts = [text_of(value, _all_fields) for value in arguments.args]
    texts += [f"{keyword}={text_of(arguments.kwargs[keyword], _all_fields)}" for keyword in sorted(arguments.kwargs)]
    return [short_digest(kind, name, texts), *[crc32(text.encode()) for text in texts[:ARGUMENTS_MAX]]]


def recorded_hashes(entry: JournalEntry) -> Sequence[int]:
    """Return an entry's value hashes. Workers of release 0.4 ignore them, and write none."""
    return stamp_of(entry, STRICT_STAMP)[len(Stamp._fields) :]


def differing_arguments(arguments: Arguments, hashes: Sequence[int], record: JournalEntry) -> list[str]:
    """Name the arguments of a call whose values the record does not have, as far as it shows that."""
    recorded = recorded_hashes(record)
    if not recorded:
        return []
    names = [*arguments.positional_names(), *sorted(arguments.kwargs)]
    differing = []
    for position, name in enumerate(names[:ARGUMENTS_MAX], start=1):
        if position >= len(recorded) or recorded[position] != hashes[position]:
            differing.append(name or f"argument {position}")
    return differing


def changed_fields(record: Any) -> dict[str, str]:
    """Return the texts of the fields of a dataclass or a model that differ from their defaults."""
    texts = {}
    for name, default in defaults_of(record).items():
        if getattr(record, name, default) != default:
            texts[name] = _field_text(record, name, changed_fields)
    return texts


def _all_fields(record: Any) -> dict[str, str]:
    texts = {}
    for name in defaults_of(record):
        with suppress(TypeError, AttributeError):  # a default need not be data, and a field may be unset
            kind = type(getattr(record, name))  # `[]` has the text of a default `()`, but another identity
            texts[name] = kind.__name__ + _field_text(record, name, _all_fields)
    return texts


def _field_text(record: Any, name: str, fields: Fields) -> str:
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
        return dict(zip(data, map(_without_order_of_sets, value.values(), data.values()), strict=True))
    if isinstance(data, dict):
        return data
    items = list(map(_without_order_of_sets, value, data))
    return sorted(items, key=json.dumps) if isinstance(value, set | frozenset) else items
