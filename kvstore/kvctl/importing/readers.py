"""Reads a file with the reader for its format."""

import json
import re
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.detection import detect_format, format_by_name
from kvstore.kvctl.importing.dialects import DIALECTS, with_dialect_warnings
from kvstore.kvctl.importing.dumps import dump_format, read_dump, read_lines
from kvstore.kvctl.importing.env import NOT_EXPANDED, read_env
from kvstore.kvctl.importing.nested import read_nested
from kvstore.kvctl.importing.records import Format, Reading, Records, Unreadable
from kvstore.kvctl.importing.table import read_table
from kvstore.kvctl.importing.text import lines_from_start, read_whole
from kvstore.kvctl.importing.trees import Node, json_text, parse_json, parse_toml
from kvstore.kvctl.importing.yaml_trees import parse_yaml

# A time that is more precise than a microsecond, such as 07:32:00.123456789.
_NANOSECONDS: Final = re.compile(r"\d\d:\d\d:\d\d\.\d{6,}[1-9]")
# `---`, or a line such as `name:` or `name: |` that is followed by an indented line or a list item.
_YAML_BLOCK: Final = re.compile(r"^---|: *[|>]?-?\n[ -]", re.MULTILINE)
_YAML_NO_BREAK: Final = re.compile(r"^[^:#\n]*:\xa0", re.MULTILINE)  # `name:` followed by a no-break space


def read(file: IO[str], source: Path, options: Reading) -> Records:
    """Yield the records of a file, and set `options.format` if it was not given. Raises Unreadable."""
    is_detected = options.format is None
    other_formats = []  # formats that the file may also have; the user is warned if they give other values
    if is_detected:
        options.format = detect_format(file, source, options)
        if not format_by_name(source):  # the content of a Java properties file can look like .env or YAML
            other_formats.append(Format.PROPERTIES)

    try:
        match options.format:
            case Format.JSONL:
                yield from read_lines(lines_from_start(file), options)
            case Format.CSV:
                yield from read_table(file, options)
            case Format.ENV:
                yield from _read_env(read_whole(file), other_formats, options)
            case Format.ENV_PYTHON | Format.ENV_NODE | Format.PROPERTIES:
                yield from _read_dialect(read_whole(file), options.format, options)
            case Format.YAML:
                yield from _read_yaml(read_whole(file), other_formats, options)
            case Format.TOML:
                yield from _read_toml(read_whole(file), options)
            case _:  # JSON, or a dump of etcd or Consul
                yield from _read_json(read_whole(file), is_detected, options)
    except RecursionError:
        raise Unreadable("the document is nested too deeply") from None
    # The options are checked last, because reading JSON may change `options.format` to the format of a dump.
    _refuse_unused_options(options)


def _read_env(content: str, other_formats: list[Format], options: Reading) -> Records:
    records = read_env(content, options)
    return with_dialect_warnings(records, content, [Format.ENV_PYTHON, Format.ENV_NODE, *other_formats], options)


def _read_dialect(content: str, dialect: Format, options: Reading) -> Records:
    if "${" in content:
        options.warn(NOT_EXPANDED)
    return DIALECTS[dialect](content)


def _read_yaml(content: str, other_formats: list[Format], options: Reading) -> Records:
    if match := _YAML_NO_BREAK.search(content):
        line = content.count("\n", 0, match.start()) + 1
        options.warn("a colon before a no-break space (U+00A0) does not end a key", f"line {line}")

    records = read_nested(parse_yaml(content), options)
    if _YAML_BLOCK.search(content):  # only YAML has such blocks, so the format is certain
        return records
    return with_dialect_warnings(records, content, other_formats, options)


def _read_toml(content: str, options: Reading) -> Records:
    documents = parse_toml(content)
    # The parser cuts unquoted times to microseconds. Such times are in the text, but not in the parsed document.
    without_comments = re.sub(r"#.*", "", content)
    precise_times = set(_NANOSECONDS.findall(without_comments))
    if precise_times:
        cut_times = precise_times.difference(_NANOSECONDS.findall(json_text(documents[0])))
        if cut_times:
            options.warn(f"times such as {min(cut_times)} are cut to microseconds; quote them to keep all digits")
    return read_nested(documents, options)


def _read_json(content: str, is_detected: bool, options: Reading) -> Records:
    """Read a nested document or a dump.

    If the format was detected and the JSON turns out to be a dump, `options.format` is set to that dump's format.
    """
    documents = _json_documents(content)
    if is_detected and documents:
        options.format = dump_format(documents[0]) or Format.JSON
    if options.format is Format.JSON:
        return read_nested(documents, options)
    return read_dump(documents, options)


def _refuse_unused_options(options: Reading) -> None:
    for flag, value, formats in (
        ("--base64", options.base64, (Format.JSONL, Format.ETCD, Format.CONSUL)),
        ("--document", options.document, (Format.JSON, Format.YAML)),
        ("--key-column", options.key_column, (Format.CSV,)),
        ("--value-column", options.value_column, (Format.CSV,)),
    ):
        if value and options.format not in formats:
            raise Unreadable(f"{flag} does not apply to the format {options.format}")


def _json_documents(text: str) -> list[Node]:
    try:
        return parse_json(text)
    except json.JSONDecodeError as error:
        cause = _json_cause(error)
        raise Unreadable(f"line {error.lineno}, column {error.colno}: not valid JSON: {cause}") from None


def _json_cause(error: json.JSONDecodeError) -> str:
    before = error.doc[: error.pos].rstrip()
    rest = error.doc[error.pos :].strip()
    if not rest or error.msg.startswith("Unterminated"):
        return "the file ends in the middle of a value, so it may be truncated"
    if rest.startswith(("//", "/*", "#")):
        return "JSON has no comments"
    if before.endswith(",") and rest[0] in "]}":
        return "a comma before a closing bracket"
    return f"{error.msg}, found {rest[0]!r}"
