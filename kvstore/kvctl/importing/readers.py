"""Reads a file with the reader for its format."""

import json
import re
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.detection import detect_format, format_by_name
from kvstore.kvctl.importing.dialects import DIALECTS, compared
from kvstore.kvctl.importing.dumps import dump_format, read_dump, read_lines
from kvstore.kvctl.importing.env import NOT_EXPANDED, read_env
from kvstore.kvctl.importing.nested import read_nested
from kvstore.kvctl.importing.records import Format, Reading, Records, Unreadable
from kvstore.kvctl.importing.table import read_table
from kvstore.kvctl.importing.text import lines, whole
from kvstore.kvctl.importing.trees import Node, json_text, parse_json, parse_toml
from kvstore.kvctl.importing.yaml_trees import parse_yaml

_NANOSECONDS: Final = re.compile(r"\d\d:\d\d:\d\d\.\d{6,}[1-9]")
_YAML_BLOCK: Final = re.compile(r"^---|: *[|>]?-?\n[ -]", re.MULTILINE)
_YAML_NO_BREAK: Final = re.compile(r"^[^:#\n]*:\xa0", re.MULTILINE)


def read(text: IO[str], source: Path, reading: Reading) -> Records:
    """Yield the records of a file, and set `reading.format` if it was not given. Raises Unreadable."""
    is_detected = reading.format is None
    rivals = []  # other formats that the file may have, and whose values are compared with those that were read
    if is_detected:
        reading.format = detect_format(text, source, reading)
        if not format_by_name(source):  # the content of a Java properties file can look like .env or YAML
            rivals.append(Format.PROPERTIES)

    try:
        match reading.format:
            case Format.JSONL:
                yield from read_lines(lines(text), reading)
            case Format.CSV:
                yield from read_table(text, reading)
            case Format.ENV:
                yield from _read_env(whole(text), rivals, reading)
            case Format.ENV_PYTHON | Format.ENV_NODE | Format.PROPERTIES:
                yield from _read_dialect(whole(text), reading.format, reading)
            case Format.YAML:
                yield from _read_yaml(whole(text), rivals, reading)
            case Format.TOML:
                yield from _read_toml(whole(text), reading)
            case _:
                yield from _read_json(whole(text), is_detected, reading)
    except RecursionError:
        raise Unreadable("the document is nested too deeply") from None
    _refuse_unused_options(reading)


def _read_env(content: str, rivals: list[Format], reading: Reading) -> Records:
    records = read_env(content, reading)
    return compared(records, content, [Format.ENV_PYTHON, Format.ENV_NODE, *rivals], reading)


def _read_dialect(content: str, dialect: Format, reading: Reading) -> Records:
    if "${" in content:
        reading.warn(NOT_EXPANDED)
    return DIALECTS[dialect](content)


def _read_yaml(content: str, rivals: list[Format], reading: Reading) -> Records:
    if match := _YAML_NO_BREAK.search(content):
        line = content.count("\n", 0, match.start()) + 1
        reading.warn("a colon before a no-break space (U+00A0) does not end a key", f"line {line}")

    records = read_nested(parse_yaml(content), reading)
    if _YAML_BLOCK.search(content):  # no other format has blocks
        return records
    return compared(records, content, rivals, reading)


def _read_toml(content: str, reading: Reading) -> Records:
    documents = parse_toml(content)
    without_comments = re.sub(r"#.*", "", content)
    precise_times = set(_NANOSECONDS.findall(without_comments))
    if precise_times:
        cut_times = precise_times.difference(_NANOSECONDS.findall(json_text(documents[0])))
        if cut_times:
            reading.warn(f"times such as {min(cut_times)} are cut to microseconds; quote them to keep all digits")
    return read_nested(documents, reading)


def _read_json(content: str, is_detected: bool, reading: Reading) -> Records:
    documents = _json_documents(content)
    if is_detected and documents:
        reading.format = dump_format(documents[0]) or Format.JSON
    if reading.format is Format.JSON:
        return read_nested(documents, reading)
    return read_dump(documents, reading)


def _refuse_unused_options(reading: Reading) -> None:
    for flag, value, formats in (
        ("--base64", reading.base64, (Format.JSONL, Format.ETCD, Format.CONSUL)),
        ("--document", reading.document, (Format.JSON, Format.YAML)),
        ("--key-column", reading.key_column, (Format.CSV,)),
        ("--value-column", reading.value_column, (Format.CSV,)),
    ):
        if value and reading.format not in formats:
            raise Unreadable(f"{flag} does not apply to the format {reading.format}")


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
