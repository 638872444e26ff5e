"""Describes the arguments of a run's steps and children.

A call's identity omits the fields that have their defaults, so that a class may get a new field. But then a change of
a default changes the identity. So an entry's stamp is followed by *value hashes*, which include all fields: one of the
whole call, by which a replay finds the recorded identity, and one of each argument, for error messages.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from zlib import crc32

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.stamps import Stamp, stamp_numbers
from kvstore.tasks.workflows.identity import Arguments, defaults_of, field_text, short_digest, text_of

ARGUMENTS_MAX: Final = 16  # further arguments get no hash of their own


def value_hashes(kind: str, name: str, arguments: Arguments) -> list[int]:
    texts = [text_of(value, _all_fields) for value in arguments.args]
    texts += [f"{keyword}={text_of(arguments.kwargs[keyword], _all_fields)}" for keyword in sorted(arguments.kwargs)]
    return [short_digest(kind, name, texts), *[crc32(text.encode()) for text in texts[:ARGUMENTS_MAX]]]


def recorded_hashes(entry: JournalEntry) -> Sequence[int]:
    """Return an entry's value hashes. An entry of release 0.4 has none."""
    return stamp_numbers(entry)[len(Stamp._fields) :]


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


def _all_fields(record: Any) -> dict[str, str]:
    texts = {}
    for name in defaults_of(record):
        with suppress(TypeError, AttributeError):  # a default need not be data, and a field may be unset
            kind = type(getattr(record, name))  # `[]` has the text of a default `()`, but another identity
            texts[name] = kind.__name__ + field_text(record, name, _all_fields)
    return texts
