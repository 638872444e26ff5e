"""Decodes one entry of a dump, which is a JSON object with a key and a value.

etcd and kvstore encode both in base64, and Consul only the value. An entry that was written by hand may use `key_utf8`
and `value_utf8` instead.
"""

import base64
import re
import time
from contextlib import suppress
from datetime import datetime
from typing import Final, TypeAlias

from kvstore.client.durations import duration_ms
from kvstore.kvctl.importing.records import Format, Leased, Problem, Reading, Record, Records
from kvstore.kvctl.importing.trees import Mapping, Node, json_text

Fields: TypeAlias = dict[str, Node]

_ETCD_FIELDS: Final = frozenset({"create_revision", "mod_revision"})
_METADATA_FIELDS: Final = _ETCD_FIELDS | {"key", "key_utf8", "version", "lease", "flags", "expires_at"}
_VALUE_FIELDS: Final = frozenset({"value", "value_utf8"})
_WORD: Final = re.compile(r"[a-z0-9/]+|[A-Z0-9/]+|[A-Z][a-z]+[0-9]*")


def fields_of(node: Node) -> Fields:
    """Return the fields of a JSON object by their names in lower case. Any other node has none."""
    if not isinstance(node.value, Mapping):
        return {}
    return {name.lower(): child for name, child in node.value.pairs}


def is_entry(fields: Fields) -> bool:
    if "key_utf8" in fields:
        return True
    if "key" not in fields or not isinstance(fields["key"].value, str):
        return False
    # A "key" field alone does not prove a dump: a configuration file may have such a field too.
    return _has_value(fields) or _has_revisions(fields)


def _has_key(fields: Fields) -> bool:
    return "key" in fields or "key_utf8" in fields


def _has_value(fields: Fields) -> bool:
    return not _VALUE_FIELDS.isdisjoint(fields)


def _has_revisions(fields: Fields) -> bool:
    """Return whether etcd or kvstore has written the entry, which then is certainly in base64."""
    return not _ETCD_FIELDS.isdisjoint(fields)


def _unknown_fields(fields: Fields) -> set[str]:
    return fields.keys() - _METADATA_FIELDS - _VALUE_FIELDS


def read_entry(entry: Node, place: str, reading: Reading) -> Records:
    fields = fields_of(entry)
    if is_set(fields, "lease"):
        if reading.leased is Leased.SKIP:
            reading.warn("keys with a lease are left out", place)
            return
        if reading.leased is None and reading.format is not Format.JSONL:
            yield Problem(place, "the key has a lease and would never expire; pass --leased skip or --leased keep")
            return
        reading.warn("keys are stored without their lease and will not expire", place)
    _warn_of_losses(fields, place, reading)

    try:
        key, value = decode_entry(entry, reading)
        yield Record(place, key, value, _deadline(fields))
    except ValueError as error:
        yield Problem(place, f"{error}{_format_advice(fields)}")


def _warn_of_losses(fields: Fields, place: str, reading: Reading) -> None:
    if is_set(fields, "flags"):
        reading.warn("Consul's flags are not stored", place)
    if any(fields[name].value is None for name in _VALUE_FIELDS & fields.keys()):
        reading.warn("null is stored as an empty value", place)
    if "key_utf8" in fields and fields.keys() <= _METADATA_FIELDS:
        reading.warn("a key without a value is stored with an empty one", place)
    if _has_value(fields) and _unknown_fields(fields):
        reading.warn(f"fields other than the key and the value are not stored{_format_advice(fields)}", place)


def _format_advice(fields: Fields) -> str:
    """Return the end of a message, if the entry may be an ordinary document with the fields "key" and "value"."""
    is_from_a_store = _has_revisions(fields) or "flags" in fields
    if is_from_a_store or not fields.keys() >= {"key", "value"}:
        return ""
    return "; if the file is one document and not a list of keys, pass --format json"


def _deadline(fields: Fields) -> float | None:
    if not is_set(fields, "expires_at"):
        return None
    with suppress(ValueError):
        moment = datetime.fromisoformat(str(fields["expires_at"].value))
        if moment.tzinfo:
            duration_ms("ttl", max(moment.timestamp() - time.time(), 1))  # raises if the TTL is too long
            return moment.timestamp()
    raise ValueError('"expires_at" must be a time such as 2030-01-31T18:00:00Z, at most 100 years from now')


def is_set(fields: Fields, name: str) -> bool:
    return name in fields and fields[name].value not in (None, "", "0", "false")


def decode_entry(entry: Node, reading: Reading) -> tuple[bytes, bytes]:
    """Return (key, value). Raises ValueError with a message for the user."""
    fields = _checked_fields(entry)
    is_consul = reading.format is Format.CONSUL or "flags" in fields
    if reading.base64 is False:
        _refuse_encoded(fields, is_consul)
        return _plain_key(fields), _plain_value(fields)
    if is_consul:
        return _plain_key(fields), _value(fields, is_base64=True)

    is_base64 = reading.base64 or _has_revisions(fields)
    if "key_utf8" in fields:
        return _plain_key(fields), _value(fields, is_base64=is_base64)

    key = _decoded(fields, "key")
    if not is_base64 and _may_be_plain(fields, key):
        raise _ambiguous("key")
    return key, _value(fields, is_base64=True)


def _plain_key(fields: Fields) -> bytes:
    node = fields.get("key_utf8") or fields["key"]
    if isinstance(node.value, list | Mapping | None):
        raise ValueError("the key is not text")
    return _plain(node)


def _plain_value(fields: Fields) -> bytes:
    for name in ("value_utf8", "value"):
        if name in fields:
            return _plain(fields[name])
    return b""


def _value(fields: Fields, *, is_base64: bool) -> bytes:
    """Return the entry's value. Unless it is known to be base64, refuse one that could also be a plain word."""
    if "value_utf8" in fields:
        return _plain(fields["value_utf8"])
    if "value" not in fields or fields["value"].value is None:
        return b""

    value = _decoded(fields, "value")
    if not is_base64 and _WORD.fullmatch(_text(fields, "value")):
        raise _ambiguous("value")
    return value


def _text(fields: Fields, name: str) -> str:
    return str(fields[name].value) if name in fields else ""


def _checked_fields(entry: Node) -> Fields:
    if not isinstance(entry.value, Mapping):
        raise ValueError("not an object with key and value")
    fields = fields_of(entry)
    if len(fields) < len(entry.value.pairs):
        raise ValueError("a field occurs twice")
    if not _has_key(fields):
        raise ValueError('neither "key" (base64) nor "key_utf8"; for a nested document, pass --format json')
    if is_set(fields, "erased"):
        raise ValueError("the value was erased")
    if _text(fields, "type") == "DELETE":
        raise ValueError("this is a deletion from a history, not a key")
    # Exports omit empty values, so a missing value is an error only if an unknown field might hold it instead.
    others = _unknown_fields(fields)
    if others and not _has_value(fields):
        raise ValueError(f'neither "value" (base64) nor "value_utf8", but {min(others)!r}')
    return fields


def _refuse_encoded(fields: Fields, is_consul: bool) -> None:
    """Raise ValueError if --no-base64 would store the entry of a real dump without decoding it."""
    if not is_consul and not _has_revisions(fields):
        return

    has_encoded_key = "key" in fields and not is_consul
    name = "key" if has_encoded_key else "value"
    try:
        text = _decoded(fields, name).decode()
    except (KeyError, ValueError):
        return
    if text and "".join(text.split()).isprintable():
        raise ValueError(f'"{name}" is base64, as in any dump; omit --no-base64, or use "{name}_utf8" for text')


def _may_be_plain(fields: Fields, decoded: bytes) -> bool:
    """Return whether the key may be text that happens to be valid base64, such as "mode" or "app/host"."""
    key = _text(fields, "key")
    value = _text(fields, "value")
    if key.endswith("="):
        return False
    if not decoded.decode(errors="surrogateescape").isprintable():
        return True
    return bool(_WORD.fullmatch(key) and not value.endswith("="))


def _ambiguous(name: str) -> ValueError:
    return ValueError(
        f'"{name}" could be base64 or plain text; use "{name}_utf8" for text, '
        "or pass --base64 or --no-base64 if all entries are alike"
    )


def _plain(node: Node) -> bytes:
    if node.value is None:
        return b""
    if isinstance(node.value, str):
        return node.value.encode()
    return json_text(node).encode()


def _decoded(fields: Fields, name: str) -> bytes:
    node = fields[name]
    if isinstance(node.value, str) and not node.is_literal:
        with suppress(ValueError):
            return base64.b64decode(node.value, validate=True)

    cause = f'"{name}" is not base64; for plain text, use "{name}_utf8"'
    # --no-base64 applies to the whole file, so do not suggest it for one corrupt entry of a dump.
    if name == "key" and not _has_revisions(fields):
        cause += ", or pass --no-base64 if no entry is encoded"
    raise ValueError(cause)
