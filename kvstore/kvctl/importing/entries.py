"""Turns one entry of a dump, which is a JSON object with a key and a value, into a record to import.

etcd and kvstore encode both in base64, and Consul only the value. An entry that was written by hand may use `key_utf8`
and `value_utf8` instead.

    etcd, kvstore   {"key": "YQ==", "value": "Yg==", "create_revision": 2, "mod_revision": 2}
    Consul          {"key": "a", "value": "Yg==", "flags": 0}
    by hand         {"key_utf8": "a", "value_utf8": "b"}

Revisions are ignored, and a value that is not a string is stored as JSON. Consul's flags and other fields that are not
stored cause a warning. --base64 and --no-base64 apply to the whole file, so to edit one entry of a dump, rename its
`value` to `value_utf8`.
"""

import time
from datetime import datetime
from typing import Final

from kvstore.client.durations import DURATION_SECONDS_MAX
from kvstore.kvctl.importing.entry_encoding import (
    base64_key,
    base64_value,
    refuse_if_base64,
    text_key,
    text_value,
    unambiguous_base64_key,
    unambiguous_base64_value,
)
from kvstore.kvctl.importing.entry_fields import (
    Fields,
    checked_fields,
    field_text,
    fields_of,
    has_null_value,
    has_revisions,
    has_value,
    is_set,
    unknown_fields,
)
from kvstore.kvctl.importing.records import Format, Problem, Reading, Record, Records
from kvstore.kvctl.importing.trees import Node

_INVALID_DEADLINE: Final = '"expires_at" must be a time such as 2030-01-31T18:00:00Z, at most 100 years from now'


def read_entry(entry: Node, location: str, options: Reading) -> Records:
    """Yield the entry's record or its problem, and warn of what the import loses."""
    fields = fields_of(entry)
    _warn_of_losses(fields, location, options)

    try:
        key, value = decode_entry(entry, options)
        yield Record(location, key, value, _parse_deadline(fields), is_leased=is_set(fields, "lease"))
    except ValueError as error:
        yield Problem(location, f"{error}{_format_advice(fields)}")


def decode_entry(entry: Node, options: Reading) -> tuple[bytes, bytes]:
    """Return (key, value). Raises ValueError with a message for the user."""
    fields = checked_fields(entry)
    is_consul = options.format is Format.CONSUL or "flags" in fields

    if options.base64 is False:  # --no-base64
        _check_not_encoded(fields, is_consul)
        return text_key(fields), text_value(fields)
    if is_consul:
        return text_key(fields), base64_value(fields)
    if options.base64 or has_revisions(fields):  # --base64, or written by etcd or kvstore
        return base64_key(fields), base64_value(fields)
    return _decode_unknown_encoding(fields)


def _decode_unknown_encoding(fields: Fields) -> tuple[bytes, bytes]:
    """Assume base64, but refuse an entry that also looks like text, so that the user decides."""
    if "key_utf8" in fields:
        return text_key(fields), unambiguous_base64_value(fields)
    return unambiguous_base64_key(fields), base64_value(fields)  # a key in base64 implies a value in base64


def _check_not_encoded(fields: Fields, is_consul: bool) -> None:
    """Raise ValueError if --no-base64 would store the entry of a real dump without decoding it."""
    if is_consul:
        refuse_if_base64(fields, "value")
    elif has_revisions(fields):
        refuse_if_base64(fields, "key" if "key" in fields else "value")


def _parse_deadline(fields: Fields) -> float | None:
    """Return the Unix time at which the key expires, or None if it has no TTL. Raises ValueError."""
    if not is_set(fields, "expires_at"):
        return None
    try:
        moment = datetime.fromisoformat(field_text(fields, "expires_at"))
    except ValueError:
        raise ValueError(_INVALID_DEADLINE) from None

    if moment.tzinfo is None or _is_too_far_ahead(moment):
        raise ValueError(_INVALID_DEADLINE)
    return moment.timestamp()


def _is_too_far_ahead(moment: datetime) -> bool:
    return moment.timestamp() - time.time() > DURATION_SECONDS_MAX


def _warn_of_losses(fields: Fields, location: str, options: Reading) -> None:
    if is_set(fields, "flags"):
        options.warn("Consul's flags are not stored", location)

    if has_null_value(fields):
        options.warn("null is stored as an empty value", location)

    is_bare_key = not has_value(fields) and not unknown_fields(fields)
    if is_bare_key and "key_utf8" in fields:  # written by hand; in a real dump, it is normal to omit an empty value
        options.warn("a key without a value is stored with an empty one", location)

    if has_value(fields) and unknown_fields(fields):
        options.warn(f"fields other than the key and the value are not stored{_format_advice(fields)}", location)


def _format_advice(fields: Fields) -> str:
    """Return advice to append to a message if the entry may be an ordinary JSON document, or else an empty string."""
    is_from_a_store = has_revisions(fields) or "flags" in fields
    has_key_and_value = "key" in fields and "value" in fields
    if is_from_a_store or not has_key_and_value:
        return ""
    return "; if the file is one document and not a list of keys, pass --format json"
