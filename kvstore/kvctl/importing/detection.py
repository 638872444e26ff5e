"""Detects the format of a file from its name and its first lines."""

import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.entries import fields_of, is_entry
from kvstore.kvctl.importing.env import ASSIGNMENT
from kvstore.kvctl.importing.records import Format, Reading, Unreadable
from kvstore.kvctl.importing.table import find_layout
from kvstore.kvctl.importing.text import has_content, lines
from kvstore.kvctl.importing.trees import Node, parse_json

_SNIFF_LINES: Final = 100
_SNIFF_CHARACTERS: Final = 65536  # how much of each line is used to detect the format
_SUFFIXES: Final = {
    "json": Format.JSON,
    "jsonl": Format.JSONL,
    "ndjson": Format.JSONL,
    "yaml": Format.YAML,
    "yml": Format.YAML,
    "toml": Format.TOML,
    "env": Format.ENV,
    "csv": Format.CSV,
    "tsv": Format.CSV,
    "properties": Format.PROPERTIES,
}
_TOML_TABLE: Final = re.compile(r"""\[\[? *[A-Za-z_"'][^],]*\]\]? *(#.*)?$""")
_TOML_PAIR: Final = re.compile(r"""[\w."-]+( = (["'[{]|(true|false|[0-9.]+)$)|="{3}|='{3})""")
_YAML_START: Final = re.compile(r"---|%YAML|- |[^=]*:( |$)")


def detect_format(text: IO[str], source: Path, reading: Reading) -> Format:
    """Return the format. Dumps of etcd and Consul are returned as JSON, because only parsing tells them apart."""
    head = [line[:_SNIFF_CHARACTERS] for line in islice(_content_lines(text), _SNIFF_LINES)]
    first_document = _json_line(text)
    if first_document and is_entry(fields_of(first_document)):
        return Format.JSONL

    named_format = format_by_name(source)
    if named_format is Format.JSONL and head[:1] == ["["]:  # despite its suffix, the file is one multi-line array
        return Format.JSON
    if named_format:
        return named_format

    is_one_json_line = first_document is not None and len(head) == 1
    if is_one_json_line or not head:
        return Format.JSON
    return _format_by_content(text, head, reading)


def format_by_name(source: Path) -> Format | None:
    suffix = source.name.lower().rpartition(".")[2]
    if suffix in _SUFFIXES:
        return _SUFFIXES[suffix]
    if source.name.startswith(".env."):
        return Format.ENV
    return None


def _format_by_content(text: IO[str], head: list[str], reading: Reading) -> Format:
    first = head[0]
    if first[0] in "{[" and not _TOML_TABLE.match(first):
        return Format.JSON
    names_delimiter = first.lower().startswith("sep=") and len(first) <= len("sep=,")
    if reading.key_column or names_delimiter:
        return Format.CSV
    if _is_toml(first) or ASSIGNMENT.match(first):
        return Format.TOML if any(map(_is_toml, head)) else Format.ENV
    if find_layout(text, reading):
        return Format.CSV
    if _YAML_START.match(first):
        return Format.YAML
    raise Unreadable(f"line 1: the format is not recognized; pass --format with one of {', '.join(Format)}")


def _is_toml(line: str) -> bool:
    return bool(_TOML_TABLE.match(line) or _TOML_PAIR.match(line))


def _content_lines(text: IO[str]) -> Iterator[str]:
    return (line.strip() for line in lines(text) if has_content(line))


def _json_line(text: IO[str]) -> Node | None:
    """Return the first line that is not a comment, if it is a JSON object or array by itself."""
    line = next(_content_lines(text), "")
    try:
        [document] = parse_json(line)
    except (ValueError, RecursionError):
        return None
    return document if line[0] in "{[" else None
