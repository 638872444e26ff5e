"""Finds the entries in the JSON that stores write: `kvctl export`, `etcdctl get -w json` and `consul kv export`."""

import json
from collections.abc import Iterable

from kvstore.kvctl.importing.entries import Fields, fields_of, is_entry, is_set, read_entry
from kvstore.kvctl.importing.records import Format, Problem, Reading, Records
from kvstore.kvctl.importing.trees import Node, parse_json


def dump_format(document: Node) -> Format | None:
    """Return the kind of dump that a JSON document is, or None if it is ordinary data."""
    fields = fields_of(document)
    if _is_response(fields):
        return Format.ETCD

    if isinstance(document.value, list) and document.value:
        fields = fields_of(document.value[0])
    if not is_entry(fields):
        return None
    if "flags" in fields and "key_utf8" not in fields:
        return Format.CONSUL
    return Format.ETCD


def _is_response(fields: Fields) -> bool:
    """Return whether the object is the output of `etcdctl get -w json`."""
    if not fields.keys() <= {"header", "kvs", "more", "count"}:
        return False
    if "header" in fields and "revision" in fields_of(fields["header"]):
        return True
    if "kvs" not in fields:
        return False

    entries = fields["kvs"].value
    if not isinstance(entries, list):
        return False
    return not entries or any("key" in fields_of(entry) for entry in entries)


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
        fields = fields_of(document)
        if _is_response(fields):
            yield from _response(fields, f"line {document.line}", reading)
        elif isinstance(document.value, list):
            yield from _entries(document.value, reading)
        else:
            yield from read_entry(document, f"line {document.line}", reading)


def _response(fields: Fields, place: str, reading: Reading) -> Records:
    entries = fields["kvs"].value if "kvs" in fields else []
    if not isinstance(entries, list):
        yield Problem(place, '"kvs" is not a list')
        return

    has_only_keys = bool(entries) and not any("value" in fields_of(entry) for entry in entries)
    if has_only_keys and not reading.allow_empty:
        yield Problem(place, "no key has a value; make the dump without --keys-only")
        return

    has_only_count = is_set(fields, "count") and not entries
    if has_only_count or is_set(fields, "more"):
        yield Problem(place, "the dump is incomplete; make it without --limit and --count-only")
    yield from _entries(entries, reading)


def _entries(entries: list[Node], reading: Reading) -> Records:
    for number, entry in enumerate(entries, 1):
        yield from read_entry(entry, f"line {entry.line}, entry {number}", reading)
