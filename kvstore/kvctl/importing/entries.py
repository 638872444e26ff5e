"""Decodes one entry of a dump, which is a JSON object with a key and a value.

etcd and kvstore encode both in base64, and Consul only the value. An entry that was written by hand may use `key_utf8`
and `value_utf8` instead.

    etcd, kvstore   {"key": "YQ==", "value": "Yg==", "create_revision": 2, "mod_revision": 2}
    Consul          {"key": "a", "value": "Yg==", "flags": 0}
    by hand         {"key_utf8": "a", "value_utf8": "b"}

A word such as "mode" is also valid base64, so {"key": "mode", "value": "fast"} has two possible meanings. The first of
these rules that applies decides:

1. With --no-base64 (`options.base64` is False), the key and the value are text.
2. In an entry of Consul, the key is text and the value is base64.
3. With --base64 (`options.base64` is True), or in an entry with revisions, "key" and "value" are base64.
4. Otherwise they are base64 too, but an entry that also looks like text is refused, so that the user decides.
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

_REVISION_FIELDS: Final = frozenset({"create_revision", "mod_revision"})
_KEY_AND_METADATA_FIELDS: Final = _REVISION_FIELDS | {"key", "key_utf8", "version", "lease", "flags", "expires_at"}
_VALUE_FIELDS: Final = frozenset({"value", "value_utf8"})
_BASE64_PADDING: Final = "="
# Text without the mixed case that is typical of base64: "app/host", "PORT" or "Node1".
_PLAIN_WORD: Final = re.compile(r"[a-z0-9/]+|[A-Z0-9/]+|[A-Z][a-z]+[0-9]*")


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
    return not _REVISION_FIELDS.isdisjoint(fields)


def _unknown_fields(fields: Fields) -> set[str]:
    return fields.keys() - _KEY_AND_METADATA_FIELDS - _VALUE_FIELDS


def read_entry(entry: Node, location: str, options: Reading) -> Records:
    """Yield the entry's record or its problem, and warn of what the import loses."""
    fields = fields_of(entry)
    if is_set(fields, "lease"):
        if options.leased is Leased.SKIP:
            options.warn("keys with a lease are left out", location)
            return
        # Only JSON Lines, which `kvctl export` writes, may have leases without a --leased option.
        if options.leased is None and options.format is not Format.JSONL:
            yield Problem(location, "the key has a lease and would never expire; pass --leased skip or --leased keep")
            return
        options.warn("keys are stored without their lease and will not expire", location)
    _warn_of_losses(fields, location, options)

    try:
        key, value = decode_entry(entry, options)
        yield Record(location, key, value, _parse_deadline(fields))
    except ValueError as error:
        yield Problem(location, f"{error}{_format_advice(fields)}")


def _warn_of_losses(fields: Fields, location: str, options: Reading) -> None:
    if is_set(fields, "flags"):
        options.warn("Consul's flags are not stored", location)
    if any(fields[name].value is None for name in _VALUE_FIELDS & fields.keys()):
        options.warn("null is stored as an empty value", location)
    has_only_key = not _has_value(fields) and not _unknown_fields(fields)
    if "key_utf8" in fields and has_only_key:
        options.warn("a key without a value is stored with an empty one", location)
    if _has_value(fields) and _unknown_fields(fields):
        options.warn(f"fields other than the key and the value are not stored{_format_advice(fields)}", location)


def _format_advice(fields: Fields) -> str:
    """Return advice to append to a message if the entry may be an ordinary JSON document, or else an empty string."""
    is_from_a_store = _has_revisions(fields) or "flags" in fields
    has_key_and_value = "key" in fields and "value" in fields
    if is_from_a_store or not has_key_and_value:
        return ""
    return "; if the file is one document and not a list of keys, pass --format json"


def _parse_deadline(fields: Fields) -> float | None:
    """Return the Unix time at which the key expires, or None if it has no TTL. Raises ValueError."""
    if not is_set(fields, "expires_at"):
        return None
    with suppress(ValueError):
        moment = datetime.fromisoformat(str(fields["expires_at"].value))
        if moment.tzinfo:
            # A time in the past is valid too, so it is checked as if it were a TTL of one second.
            ttl = max(moment.timestamp() - time.time(), 1)
            duration_ms("ttl", ttl)  # raises if the TTL is too long
            return moment.timestamp()
    raise ValueError('"expires_at" must be a time such as 2030-01-31T18:00:00Z, at most 100 years from now')


def is_set(fields: Fields, name: str) -> bool:
    """Return whether the field exists and is not null, empty, 0 or false.

    The parser keeps numbers and booleans as text, so they are compared with "0" and "false".
    """
    return name in fields and fields[name].value not in (None, "", "0", "false")


def decode_entry(entry: Node, options: Reading) -> tuple[bytes, bytes]:
    """Return (key, value). Raises ValueError with a message for the user."""
    fields = _checked_fields(entry)
    is_consul = options.format is Format.CONSUL or "flags" in fields
    if options.base64 is False:
        _check_not_encoded(fields, is_consul)
        return _plain_key(fields), _plain_value(fields)
    if is_consul:
        return _plain_key(fields), _decode_value(fields, is_surely_base64=True)

    is_surely_base64 = options.base64 or _has_revisions(fields)
    if "key_utf8" in fields:
        return _plain_key(fields), _decode_value(fields, is_surely_base64=is_surely_base64)

    key = _decode_base64(fields, "key")
    if not is_surely_base64 and _key_may_be_plain(fields, key):
        raise _ambiguity_error("key")
    return key, _decode_value(fields, is_surely_base64=True)  # a key in base64 implies a value in base64


def _plain_key(fields: Fields) -> bytes:
    node = fields.get("key_utf8") or fields["key"]
    if isinstance(node.value, list | Mapping | None):
        raise ValueError("the key is not text")
    return _plain_bytes(node)


def _plain_value(fields: Fields) -> bytes:
    for name in ("value_utf8", "value"):
        if name in fields:
            return _plain_bytes(fields[name])
    return b""


def _decode_value(fields: Fields, *, is_surely_base64: bool) -> bytes:
    """Return the entry's value. Unless it is known to be base64, refuse one that could also be a plain word."""
    if "value_utf8" in fields:
        return _plain_bytes(fields["value_utf8"])
    if "value" not in fields or fields["value"].value is None:
        return b""

    value = _decode_base64(fields, "value")
    if not is_surely_base64 and _PLAIN_WORD.fullmatch(_field_text(fields, "value")):
        raise _ambiguity_error("value")
    return value


def _field_text(fields: Fields, name: str) -> str:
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
    if _field_text(fields, "type") == "DELETE":
        raise ValueError("this is a deletion from a history, not a key")
    # Exports omit empty values, so a missing value is an error only if an unknown field might hold it instead.
    unknown_fields = _unknown_fields(fields)
    if unknown_fields and not _has_value(fields):
        raise ValueError(f'neither "value" (base64) nor "value_utf8", but {min(unknown_fields)!r}')
    return fields


def _check_not_encoded(fields: Fields, is_consul: bool) -> None:
    """Raise ValueError if --no-base64 would store the entry of a real dump without decoding it."""
    if not is_consul and not _has_revisions(fields):
        return

    has_encoded_key = "key" in fields and not is_consul
    name = "key" if has_encoded_key else "value"
    try:
        text = _decode_base64(fields, name).decode()
    except (KeyError, ValueError):  # the field is missing, or is not text in base64
        return
    # Plain text that happens to be valid base64 rarely decodes to readable text.
    without_whitespace = "".join(text.split())
    if text and without_whitespace.isprintable():
        raise ValueError(f'"{name}" is base64, as in any dump; omit --no-base64, or use "{name}_utf8" for text')


def _key_may_be_plain(fields: Fields, decoded_key: bytes) -> bool:
    """Return whether the key may be text that happens to be valid base64, such as "mode" or "app/host"."""
    key_text = _field_text(fields, "key")
    if key_text.endswith(_BASE64_PADDING):
        return False

    # Most keys are readable. A word that is not meant as base64 usually decodes to garbage.
    decodes_to_garbage = not decoded_key.decode(errors="surrogateescape").isprintable()
    if decodes_to_garbage:
        return True

    # The key is readable both ways. Padding in the value shows that the whole entry is encoded.
    if _field_text(fields, "value").endswith(_BASE64_PADDING):
        return False
    return _PLAIN_WORD.fullmatch(key_text) is not None


def _ambiguity_error(name: str) -> ValueError:
    return ValueError(
        f'"{name}" could be base64 or plain text; use "{name}_utf8" for text, '
        "or pass --base64 or --no-base64 if all entries are alike"
    )


def _plain_bytes(node: Node) -> bytes:
    """Return text as it is, null as an empty value, and a list or an object as JSON."""
    if node.value is None:
        return b""
    if isinstance(node.value, str):
        return node.value.encode()
    return json_text(node).encode()


def _decode_base64(fields: Fields, name: str) -> bytes:
    node = fields[name]
    if isinstance(node.value, str) and not node.is_literal:  # a literal, such as 1234 or true, is never base64
        with suppress(ValueError):
            return base64.b64decode(node.value, validate=True)

    cause = f'"{name}" is not base64; for plain text, use "{name}_utf8"'
    # --no-base64 applies to the whole file, so do not suggest it for one corrupt entry of a dump.
    if name == "key" and not _has_revisions(fields):
        cause += ", or pass --no-base64 if no entry is encoded"
    raise ValueError(cause)
