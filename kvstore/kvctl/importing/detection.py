"""Detects the format of a file for `kvctl import`.

The first of these clues decides: a first line that is an entry of a dump, such as {"key": "YQ==", "value": "Yg=="}; the
file's name; the syntax of its first lines. Each function that reads the file starts again at its beginning.
"""

import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.entry_fields import fields_of, is_entry
from kvstore.kvctl.importing.env import ASSIGNMENT
from kvstore.kvctl.importing.records import Format, Reading, Unreadable
from kvstore.kvctl.importing.table import find_layout
from kvstore.kvctl.importing.text import has_content, lines_from_start
from kvstore.kvctl.importing.trees import Node, parse_json

_SNIFF_LINES: Final = 100  # how many lines are used to detect the format
_SNIFF_CHARACTERS: Final = 65536  # how much of each line is used to detect the format
_FORMATS_BY_SUFFIX: Final = {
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
# `[server]` or `[[servers]]`, but not a JSON array such as `[1]` or `["a", "b"]`.
_TOML_TABLE: Final = re.compile(r"""\[\[? *[A-Za-z_"'][^],]*\]\]? *(#.*)?$""")
# An assignment that is typical of TOML and not of .env: `host = "db"`, `port = 80` or `text="""`.
_TOML_PAIR: Final = re.compile(r"""[\w."-]+( = (["'[{]|(true|false|[0-9.]+)$)|="{3}|='{3})""")
# `---`, `%YAML 1.2`, `- item` or `name: value`.
_YAML_START: Final = re.compile(r"---|%YAML|- |[^=]*:( |$)")


def detect_format(file: IO[str], source: Path, options: Reading) -> Format:
    """Return the format. Dumps of etcd and Consul are returned as JSON, because only parsing tells them apart."""
    first_lines = [line[:_SNIFF_CHARACTERS] for line in islice(_content_lines(file), _SNIFF_LINES)]
    first_document = _first_line_as_json(file)
    if first_document and is_entry(fields_of(first_document)):
        return Format.JSONL

    format_of_name = format_by_name(source)
    is_multi_line_array = bool(first_lines) and first_lines[0] == "["
    if format_of_name is Format.JSONL and is_multi_line_array:  # the suffix is wrong
        return Format.JSON
    if format_of_name:
        return format_of_name

    is_one_json_line = first_document is not None and len(first_lines) == 1
    if is_one_json_line:
        return Format.JSON
    if not first_lines:  # there is no syntax to go by, and the JSON reader accepts an empty file
        return Format.JSON
    return _format_by_content(file, first_lines, options)


def format_by_name(source: Path) -> Format | None:
    _, _, suffix = source.name.lower().rpartition(".")  # `Path.suffix` is empty for ".env"
    if suffix in _FORMATS_BY_SUFFIX:
        return _FORMATS_BY_SUFFIX[suffix]
    if source.name.startswith(".env."):  # such as .env.production
        return Format.ENV
    return None


def _format_by_content(file: IO[str], first_lines: list[str], options: Reading) -> Format:
    first_line = first_lines[0]
    if first_line.startswith(("{", "[")) and not _TOML_TABLE.match(first_line):
        return Format.JSON
    # A CSV file for Excel may name its delimiter in a first line such as `sep=;`.
    names_delimiter = first_line.lower().startswith("sep=") and len(first_line) <= len("sep=,")
    if options.key_column or names_delimiter:  # only CSV takes --key-column
        return Format.CSV
    # Both TOML and .env have NAME=VALUE lines. A single line that is typical of TOML decides between them.
    if _is_toml(first_line) or ASSIGNMENT.match(first_line):
        return Format.TOML if any(map(_is_toml, first_lines)) else Format.ENV
    if find_layout(file, options):  # the file has a CSV header with a key column and a value column
        return Format.CSV
    if _YAML_START.match(first_line):
        return Format.YAML
    raise Unreadable(f"line 1: the format is not recognized; pass --format with one of {', '.join(Format)}")


def _is_toml(line: str) -> bool:
    return bool(_TOML_TABLE.match(line) or _TOML_PAIR.match(line))


def _content_lines(file: IO[str]) -> Iterator[str]:
    """Yield the stripped lines that are neither blank nor comments."""
    return (line.strip() for line in lines_from_start(file) if has_content(line))


def _first_line_as_json(file: IO[str]) -> Node | None:
    """Return the first line that is not a comment, if it is a JSON object or array by itself."""
    line = next(_content_lines(file), "")
    try:
        [document] = parse_json(line)  # also raises ValueError unless there is exactly one document
    except ValueError, RecursionError:
        return None
    is_object_or_array = line.startswith(("{", "["))
    return document if is_object_or_array else None
