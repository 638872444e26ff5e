"""Finds the entries in the JSON that stores write: `kvctl export`, `etcdctl get -w json` and `consul kv export`.

An entry is an object with a key and a value. Each tool arranges its entries differently:

    kvctl      {"key": ..., "value": ...}                           one entry on each line
    etcdctl    {"header": {...}, "kvs": [ENTRY, ...], "count": 2}   the response to a range request
    consul     [{"key": ..., "flags": 0, "value": ...}, ...]

A `Node` is a parsed JSON value with its line number. The readers yield a record for each valid entry, and a `Problem`
for each invalid one.
"""

import json
from collections.abc import Iterable

from kvstore.kvctl.importing.entries import read_entry
from kvstore.kvctl.importing.entry_fields import Fields, fields_of, is_entry, is_set
from kvstore.kvctl.importing.records import Format, Problem, Reading, Records
from kvstore.kvctl.importing.trees import Node, parse_json


def dump_format(document: Node) -> Format | None:
    """Return the kind of dump that a JSON document is, or None if it is ordinary data."""
    fields = fields_of(document)
    if _is_etcd_response(fields):
        return Format.ETCD

    if isinstance(document.value, list) and document.value:
        fields = fields_of(document.value[0])  # the format of a list is judged by its first item
    if not is_entry(fields):
        return None
    # Only Consul writes "flags". An entry with "key_utf8", a key in plain text, was written by hand.
    if "flags" in fields and "key_utf8" not in fields:
        return Format.CONSUL
    return Format.ETCD


def _is_etcd_response(fields: Fields) -> bool:
    """Return whether the object is the output of `etcdctl get -w json`."""
    other_fields = fields.keys() - {"header", "kvs", "more", "count"}
    if other_fields:
        return False
    if "header" in fields and "revision" in fields_of(fields["header"]):
        return True
    # Without a header, the object counts as a response if "kvs" looks like a list of entries.
    if "kvs" not in fields:
        return False

    entries = fields["kvs"].value
    if not isinstance(entries, list):
        return False
    return not entries or any("key" in fields_of(entry) for entry in entries)


def read_lines(lines: Iterable[str], options: Reading) -> Records:
    """Read JSON Lines. Comments are skipped, and an invalid line does not stop the reading."""
    for line_number, line in enumerate(lines, 1):
        if line.startswith(("#", "//")):
            continue
        try:
            documents = parse_json(line, line_number)
        except json.JSONDecodeError as error:
            yield Problem(f"line {line_number}", f"not JSON: {error.msg}: column {error.colno}")
        else:
            yield from read_dump(documents, options)


def read_dump(documents: list[Node], options: Reading) -> Records:
    """Read documents, each of which is an etcd response, a list of entries or a single entry."""
    for document in documents:
        fields = fields_of(document)
        if _is_etcd_response(fields):
            yield from _read_etcd_response(fields, f"line {document.line}", options)
        elif isinstance(document.value, list):
            yield from _read_entries(document.value, options)
        else:
            yield from read_entry(document, f"line {document.line}", options)


def _read_etcd_response(fields: Fields, location: str, options: Reading) -> Records:
    entries = fields["kvs"].value if "kvs" in fields else []
    if not isinstance(entries, list):
        yield Problem(location, '"kvs" is not a list')
        return

    # etcdctl omits empty values, so a dump of empty values looks like one that was made with --keys-only.
    has_only_keys = bool(entries) and not any("value" in fields_of(entry) for entry in entries)
    if has_only_keys and not options.allow_empty:
        yield Problem(location, "no key has a value; make the dump without --keys-only")
        return

    has_only_count = is_set(fields, "count") and not entries
    if has_only_count or is_set(fields, "more"):  # "more" means that --limit has cut the dump short
        yield Problem(location, "the dump is incomplete; make it without --limit and --count-only")
    # An incomplete dump is still read, because --skip-invalid imports the entries that it has.
    yield from _read_entries(entries, options)


def _read_entries(entries: list[Node], options: Reading) -> Records:
    for number, entry in enumerate(entries, 1):
        yield from read_entry(entry, f"line {entry.line}, entry {number}", options)
