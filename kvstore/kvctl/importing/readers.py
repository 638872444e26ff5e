"""Detects the format of a file and picks its reader."""

import json
import re
from itertools import islice
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.dialects import DIALECTS, compared
from kvstore.kvctl.importing.dumps import dump_format, fields_of, read_dump, read_lines
from kvstore.kvctl.importing.env import ASSIGNMENT, NOT_EXPANDED, read_env
from kvstore.kvctl.importing.nested import read_nested
from kvstore.kvctl.importing.records import Format, Reading, Records, Unreadable
from kvstore.kvctl.importing.table import find_layout, read_table
from kvstore.kvctl.importing.text import lines, whole
from kvstore.kvctl.importing.trees import Node, json_text, parse_json, parse_toml, parse_yaml

_SNIFF_CHARACTERS: Final = 65536  # how much of each line is used to detect the format
_SUFFIXES: Final = {
    **{"json": Format.JSON, "jsonl": Format.JSONL, "ndjson": Format.JSONL, "yaml": Format.YAML, "yml": Format.YAML},
    **{"toml": Format.TOML, "env": Format.ENV, "csv": Format.CSV, "tsv": Format.CSV, "properties": Format.PROPERTIES},
}
_TOML_TABLE: Final = re.compile(r"""\[\[? *[A-Za-z_"'][^],]*\]\]? *(#.*)?$""")
_TOML_PAIR: Final = re.compile(r"""[\w."-]+( = (["'[{]|(true|false|[0-9.]+)$)|="{3}|='{3})""")
_NANOSECONDS: Final = re.compile(r"\d\d:\d\d:\d\d\.\d{6,}[1-9]")
_YAML_BLOCK: Final = re.compile(r"^---|: *[|>]?-?\n[ -]", re.MULTILINE)
_YAML_NO_BREAK: Final = re.compile(r"^[^:#\n]*:\xa0", re.MULTILINE)
_YAML_START: Final = re.compile(r"---|%YAML|- |[^=]*:( |$)")


def read(text: IO[str], source: Path, reading: Reading) -> Records:
    """Yield the records of a file, and set `reading.format` if it was not given. Raises Unreadable."""
    is_detected = reading.format is None
    reading.format = reading.format or _detect(text, source, reading)
    # A Java properties file can look like .env or YAML. If the format was guessed from the content, also parse the file
    # as properties, and warn if the values differ.
    rivals = [Format.PROPERTIES] if is_detected and not _by_name(source) else []
    try:
        match reading.format:
            case Format.JSONL:
                yield from read_lines(lines(text), reading)
            case Format.CSV:
                yield from read_table(text, reading)
            case Format.ENV:
                content = whole(text)
                rivals = [Format.ENV_PYTHON, Format.ENV_NODE, *rivals]
                yield from compared(read_env(content, reading), content, rivals, reading)
            case Format.ENV_PYTHON | Format.ENV_NODE | Format.PROPERTIES:
                if "${" in (content := whole(text)):
                    reading.warn(NOT_EXPANDED)
                yield from DIALECTS[reading.format](content)
            case Format.YAML:
                content = whole(text)
                if found := _YAML_NO_BREAK.search(content):
                    line = content.count("\n", 0, found.start()) + 1
                    reading.warn("a colon before a no-break space (U+00A0) does not end a key", f"line {line}")
                rivals = [] if _YAML_BLOCK.search(content) else rivals
                yield from compared(read_nested(parse_yaml(content), reading), content, rivals, reading)
            case Format.TOML:
                documents = parse_toml(content := whole(text))
                times = set(_NANOSECONDS.findall(re.sub(r"#.*", "", content)))
                if times and (cut := times.difference(_NANOSECONDS.findall(json_text(documents[0])))):
                    reading.warn(f"times such as {min(cut)} are cut to microseconds; quote them to keep all digits")
                yield from read_nested(documents, reading)
            case _:
                documents = _json_documents(whole(text))
                if is_detected and documents:
                    reading.format = dump_format(documents[0]) or Format.JSON
                yield from (read_nested if reading.format is Format.JSON else read_dump)(documents, reading)
    except RecursionError:
        raise Unreadable("the document is nested too deeply") from None
    _refuse_unused_options(reading)


def _refuse_unused_options(reading: Reading) -> None:
    for flag, given, formats in (
        ("--base64", reading.base64, (Format.JSONL, Format.ETCD, Format.CONSUL)),
        ("--document", reading.document, (Format.JSON, Format.YAML)),
        ("--key-column", reading.key_column, (Format.CSV,)),
        ("--value-column", reading.value_column, (Format.CSV,)),
    ):
        if given and reading.format not in formats:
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


def _detect(text: IO[str], source: Path, reading: Reading) -> Format:
    """Return the format. Dumps of etcd and Consul are returned as JSON, because only parsing tells them apart."""
    content = (line.strip() for line in lines(text))
    head = [line[:_SNIFF_CHARACTERS] for line in islice((line for line in content if line and line[0] != "#"), 100)]
    suffix = source.name.lower().rpartition(".")[2]
    first = _json_line(text)
    if first and not fields_of(first).keys().isdisjoint(("key", "key_utf8")) and dump_format(first):
        return Format.JSONL
    if suffix in ("jsonl", "ndjson") and head[:1] == ["["]:  # despite its suffix, the file is one multi-line JSON array
        return Format.JSON
    if named := _by_name(source):
        return named
    return Format.JSON if not head or (first and len(head) == 1) else _by_content(text, head, reading)


def _by_name(source: Path) -> Format | None:
    suffix = source.name.lower().rpartition(".")[2]
    return _SUFFIXES.get(suffix) or (Format.ENV if source.name.startswith(".env.") else None)


def _by_content(text: IO[str], head: list[str], reading: Reading) -> Format:
    first = head[0]
    if first[0] in "{[" and not _TOML_TABLE.match(first):
        return Format.JSON
    if reading.key_column or (first.lower().startswith("sep=") and len(first) <= 5):
        return Format.CSV
    if _TOML_TABLE.match(first) or _TOML_PAIR.match(first) or ASSIGNMENT.match(first):
        is_toml = any(map(_TOML_TABLE.match, head)) or any(map(_TOML_PAIR.match, head))
        return Format.TOML if is_toml else Format.ENV
    if find_layout(text, reading):
        return Format.CSV
    if _YAML_START.match(first):
        return Format.YAML
    raise Unreadable(f"line 1: the format is not recognized; pass --format with one of {', '.join(Format)}")


def _json_line(text: IO[str]) -> Node | None:
    """Return the first line that is not a comment, if it is a JSON object or array by itself."""
    line = next((line for line in map(str.strip, lines(text)) if line and line[0] != "#"), "")
    try:
        [document] = parse_json(line)
    except (ValueError, RecursionError):
        return None
    return document if line[0] in "{[" else None
