"""Reads NAME=VALUE files like python-dotenv, Node's dotenv or Java, which differ in comments, quotes and escapes.

`A=x#y` is `x#y` in Python and `x` in Node. So the format `env` warns about the values that either reads differently,
and refuses a value in backticks. No format expands variables, and a `${` causes a warning. Unlike in the two libraries,
a line with only a name and no `=` is invalid.
"""

import io
import re
from collections.abc import Iterable
from typing import Final

from kvstore.kvctl.formats import quote
from kvstore.kvctl.importing.records import Format, Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.text import has_content

NAMES_SHOWN: Final = 10

# `NAME=`, `export NAME =` or `NAME: `. [^\S\n] is any whitespace within a line.
_NODE_NAME: Final = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?(?P<name>[A-Za-z0-9_.-]+)(?:[^\S\n]*=|:[^\S\n])")
# "text", 'text' or `text`, which may span lines, before a comment or the end of a line. \2 is the opening quote.
_NODE_QUOTED: Final = re.compile(r"""\s*(?P<with_quotes>(["'`])(?:\\\2|(?!\2).)*\2)[^\S\n]*(?=[#\n])""", re.DOTALL)


def _read_python(text: str) -> Records:
    from dotenv.parser import parse_stream

    for key, value, (source, line_number), is_invalid in parse_stream(io.StringIO(text)):
        # python-dotenv counts the blank lines before an assignment as its beginning.
        blank_lines = source.count("\n") - source.lstrip().count("\n")
        location = f"line {line_number + blank_lines}"
        if key is not None and value is not None:
            yield text_record(location, key, value)
        elif key is not None or is_invalid:
            yield Problem(location, "not of the form NAME=VALUE, or a quote is misplaced")


def _read_node(text: str) -> Records:
    text += "\n"  # so that the last line ends like the others
    start = 0
    line_number = 1
    while start < len(text):
        end = text.index("\n", start)
        location = f"line {line_number}"
        if assignment := _NODE_NAME.match(text, start):
            quoted = _NODE_QUOTED.match(text, assignment.end())
            if quoted:
                end = text.index("\n", quoted.end())
                value = quoted["with_quotes"]
            else:
                value = text[assignment.end() : end].partition("#")[0].strip()
            yield _node_record(location, assignment["name"], value)
        elif has_content(text[start:end]):
            yield Problem(location, "not of the form NAME=VALUE")
        line_number += text.count("\n", start, end + 1)
        start = end + 1


def _node_record(location: str, name: str, value: str) -> Record | Problem:
    """Return the record for a value that may still have its quotes. Only double quotes allow escapes."""
    if not value.startswith(("'", '"', "`")):
        return text_record(location, name, value)

    quote_mark = value[0]
    if not value[1:].endswith(quote_mark):
        return Problem(location, "the quote is never closed, or text follows it")
    if quote_mark == '"':
        value = value.replace("\\n", "\n").replace("\\r", "\r")
    return text_record(location, name, value[1:-1])


def _read_properties(text: str) -> Records:
    import javaproperties

    line_number = 1
    try:
        for element in javaproperties.parse(text):
            # Reject a lone backslash, because the javaproperties library and Java parse the next line differently.
            if element.source.lstrip(" \t\f").startswith("\\\n"):
                yield Problem(f"line {line_number}", "the line has only a backslash; remove it")
            elif isinstance(element, javaproperties.KeyValue):
                yield text_record(f"line {line_number}", element.key, element.value)
            line_number += element.source.count("\n")
    except javaproperties.InvalidUEscapeError:
        raise Unreadable(f"line {line_number}: \\u needs four hexadecimal digits; write a backslash as \\\\") from None


DIALECTS: Final = {Format.ENV_PYTHON: _read_python, Format.ENV_NODE: _read_node, Format.PROPERTIES: _read_properties}


def with_dialect_warnings(records: Records, text: str, dialects: Iterable[Format], options: Reading) -> Records:
    """Yield the records, and warn if one of `dialects` would read different values from the same text."""
    values: dict[bytes, bytes] = {}
    for record in records:
        if isinstance(record, Record):
            values[record.key] = record.value
        yield record

    for dialect in dialects:
        keys = _differing_keys(values, text, dialect)
        if not keys:
            continue
        names = ", ".join(map(quote, keys[:NAMES_SHOWN]))
        if len(keys) > NAMES_SHOWN:
            names += f" and {len(keys) - NAMES_SHOWN} more"
        options.warn(
            f"the file was read as {options.format}, but --format {dialect} gives other values for "
            f"{names}; compare them with --dry-run"
        )


def _differing_keys(values: dict[bytes, bytes], text: str, dialect: Format) -> list[bytes]:
    """Return the keys to which `dialect` gives another value. Keys that it does not find are not compared."""
    try:
        other_values = {record.key: record.value for record in DIALECTS[dialect](text) if isinstance(record, Record)}
    except Unreadable:
        return []
    return [key for key, value in values.items() if other_values.get(key, value) != value]
