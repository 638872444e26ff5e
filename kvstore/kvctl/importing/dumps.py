"""Reads the JSON that stores write: `kvctl export`, `etcdctl get -w json` and `consul kv export`.

All three consist of entries, which are objects with a key and a value. etcd and kvstore encode both in base64, and
Consul only the value. An entry that was written by hand may use `key_utf8` and `value_utf8` instead.
"""

import base64
import json
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Final, TypeAlias

from kvstore.client.durations import duration_ms
from kvstore.kvctl.importing.records import Format, Leased, Problem, Reading, Record, Records
from kvstore.kvctl.importing.trees import Mapping, Node, json_text, parse_json

Fields: TypeAlias = dict[str, Node]

_ETCD_FIELDS: Final = frozenset({"create_revision", "mod_revision"})
_KNOWN_FIELDS: Final = _ETCD_FIELDS | {"key", "key_utf8", "version", "lease", "flags", "expires_at"}
_VALUE_FIELDS: Final = frozenset({"value", "value_utf8"})
_WORD: Final = re.compile(r"[a-z0-9/]+|[A-Z0-9/]+|[A-Z][a-z]+[0-9]*")


def fields_of(node: Node) -> Fields:
    return {name.lower(): one for name, one in node.value.pairs} if isinstance(node.value, Mapping) else {}


def dump_format(document: Node) -> Format | None:
    """Return the kind of dump that a JSON document is, or None if it is ordinary data."""
    is_list = isinstance(document.value, list)
    fields = fields_of(document.value[0] if isinstance(document.value, list) and document.value else document)
    if not is_list and _is_response(fields):
        return Format.ETCD
    if "key_utf8" in fields:
        return Format.ETCD
    if "key" not in fields or not isinstance(fields["key"].value, str):
        return None
    # A "key" field alone does not prove a dump: a configuration file may have such a field too.
    if "value" not in fields and "value_utf8" not in fields and _ETCD_FIELDS.isdisjoint(fields):
        return None
    return Format.CONSUL if "flags" in fields else Format.ETCD


def _is_response(fields: Fields) -> bool:
    if not fields.keys() <= {"header", "kvs", "more", "count"}:
        return False
    entries = fields["kvs"].value if "kvs" in fields else None
    if isinstance(entries, list) and (not entries or any("key" in fields_of(one) for one in entries)):
        return True
    return "header" in fields and "revision" in fields_of(fields["header"])


def read_lines(lines: Iterable[str], reading: Reading) -> Records:
    for number, line in enumerate(lines, 1):
        if line.startswith(("#", "//")):
            continue
        try:
            documents = parse_json(line, number)
        except json.JSONDecodeError as error:
            yield Problem(f"line {number}", f"not JSON: {error.msg}: column {error.colno}")
        else:
            yield from read_dump(documents, reading)


def read_dump(documents: list[Node], reading: Reading) -> Records:
    for document in documents:
        if _is_response(fields := fields_of(document)) and fields:
            yield from _response(fields, f"line {document.line}", reading)
        elif isinstance(document.value, list):
            yield from _entries(document.value, reading)
        else:
            yield from _entry(document, f"line {document.line}", reading)


def _response(fields: Fields, place: str, reading: Reading) -> Records:
    entries = fields["kvs"].value if "kvs" in fields else []
    if not isinstance(entries, list):
        yield Problem(place, '"kvs" is not a list')
    elif entries and not reading.allow_empty and not any("value" in fields_of(one) for one in entries):
        yield Problem(place, "no key has a value; make the dump without --keys-only")
    else:
        if _is_set(fields, "more") or (_is_set(fields, "count") and not entries):
            yield Problem(place, "the dump is incomplete; make it without --limit and --count-only")
        yield from _entries(entries, reading)


def _entries(entries: list[Node], reading: Reading) -> Records:
    for number, entry in enumerate(entries, 1):
        yield from _entry(entry, f"line {entry.line}, entry {number}", reading)


def _entry(entry: Node, place: str, reading: Reading) -> Records:
    fields = fields_of(entry)
    if _is_set(fields, "lease"):
        if reading.leased is Leased.SKIP:
            reading.warn("keys with a lease are left out", place)
            return
        if reading.leased is None and reading.format is not Format.JSONL:
            yield Problem(place, "the key has a lease and would never expire; pass --leased skip or --leased keep")
            return
        reading.warn("keys are stored without their lease and will not expire", place)
    if _is_set(fields, "flags"):
        reading.warn("Consul's flags are not stored", place)
    if any(fields[name].value is None for name in _VALUE_FIELDS & fields.keys()):
        reading.warn("null is stored as an empty value", place)
    if "key_utf8" in fields and fields.keys() <= _KNOWN_FIELDS:
        reading.warn("a key without a value is stored with an empty one", place)
    may_be_document = {"key", "value"} <= fields.keys() and fields.keys().isdisjoint({*_ETCD_FIELDS, "flags"})
    advice = "; if the file is one document and not a list of keys, pass --format json" if may_be_document else ""
    if fields.keys() - _KNOWN_FIELDS - _VALUE_FIELDS and not _VALUE_FIELDS.isdisjoint(fields):
        reading.warn(f"fields other than the key and the value are not stored{advice}", place)
    try:
        yield Record(place, *decode_entry(entry, reading), _deadline(fields))
    except ValueError as error:
        yield Problem(place, f"{error}{advice}")


def _deadline(fields: Fields) -> float | None:
    if not _is_set(fields, "expires_at"):
        return None
    with suppress(ValueError):
        if (moment := datetime.fromisoformat(str(fields["expires_at"].value))).tzinfo:
            duration_ms("ttl", max(moment.timestamp() - time.time(), 1))
            return moment.timestamp()
    raise ValueError('"expires_at" must be a time such as 2030-01-31T18:00:00Z, at most 100 years from now')


def _is_set(fields: Fields, name: str) -> bool:
    return name in fields and fields[name].value not in (None, "", "0", "false")


def decode_entry(entry: Node, reading: Reading) -> tuple[bytes, bytes]:
    """Return (key, value). Raises ValueError with a message for the user."""
    fields = _checked_fields(entry)
    is_consul = reading.format is Format.CONSUL or "flags" in fields
    is_plain = reading.base64 is False
    is_certain = reading.base64 or is_consul or not _ETCD_FIELDS.isdisjoint(fields)
    if is_plain:
        _check_plain(fields, is_consul, reading)
    if "key_utf8" in fields or is_consul or is_plain:
        node = fields.get("key_utf8") or fields["key"]
        if isinstance(node.value, list | Mapping | None):
            raise ValueError("the key is not text")
        key = _plain(node)
    else:
        key = _decoded(fields, "key")
        if not is_certain and _may_be_plain(fields, key):
            raise _ambiguous("key")
        is_certain = True
    if "value_utf8" in fields or (is_plain and "value" in fields):
        return key, _plain(fields.get("value_utf8") or fields["value"])
    if "value" not in fields or fields["value"].value is None:
        return key, b""
    value = _decoded(fields, "value")
    if not is_certain and _WORD.fullmatch(str(fields["value"].value)):
        raise _ambiguous("value")
    return key, value


def _checked_fields(entry: Node) -> Fields:
    if not isinstance(entry.value, Mapping):
        raise ValueError("not an object with key and value")
    fields = fields_of(entry)
    if len(fields) < len(entry.value.pairs):
        raise ValueError("a field occurs twice")
    if "key" not in fields and "key_utf8" not in fields:
        raise ValueError('neither "key" (base64) nor "key_utf8"; for a nested document, pass --format json')
    if _is_set(fields, "erased"):
        raise ValueError("the value was erased")
    if "type" in fields and fields["type"].value == "DELETE":
        raise ValueError("this is a deletion from a history, not a key")
    # Exports omit empty values, so a missing value is an error only if an unknown field might hold it instead.
    if "value" not in fields and "value_utf8" not in fields and (others := fields.keys() - _KNOWN_FIELDS):
        raise ValueError(f'neither "value" (base64) nor "value_utf8", but {min(others)!r}')
    return fields


def _check_plain(fields: Fields, is_consul: bool, reading: Reading) -> None:
    """With --no-base64, an entry is stored undecoded. Reject it or print a warning if it looks like base64."""
    name = "value" if is_consul or "key" not in fields else "key"
    try:
        text = _decoded(fields, name).decode()
    except (KeyError, ValueError):
        return
    if text and "".join(text.split()).isprintable():
        if is_consul or not _ETCD_FIELDS.isdisjoint(fields):
            raise ValueError(f'"{name}" is base64, as in any dump; omit --no-base64, or use "{name}_utf8" for text')
        reading.warn("some entries look like base64, and are stored without decoding because of --no-base64")


def _may_be_plain(fields: Fields, decoded: bytes) -> bool:
    """Return whether the key may be text that happens to be valid base64, such as "mode" or "app/host"."""
    key, value = (str(fields[name].value) if name in fields else "" for name in ("key", "value"))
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
    return (node.value if isinstance(node.value, str) else json_text(node)).encode()


def _decoded(fields: Fields, name: str) -> bytes:
    node = fields[name]
    try:
        if isinstance(node.value, str) and not node.is_literal:
            return base64.b64decode(node.value, validate=True)
    except ValueError:
        pass
    cause = f'"{name}" is not base64; for plain text, use "{name}_utf8"'
    # --no-base64 applies to the whole file, so do not suggest it for one corrupt entry of a dump.
    is_handwritten = name == "key" and _ETCD_FIELDS.isdisjoint(fields)
    raise ValueError(f"{cause}, or pass --no-base64 if no entry is encoded" if is_handwritten else cause)
