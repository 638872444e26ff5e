"""The tree of a nested document, and its parsers for JSON and TOML.

The tree keeps line numbers, duplicate keys and the text of numbers.

TOML's integers are stored in decimal, and its times to the microsecond, with a warning if that drops digits.
"""

import json
import re
import tomllib
from dataclasses import dataclass
from datetime import date, time
from typing import Any, Final, NamedTuple

from kvstore.kvctl.importing.records import Unreadable

# A string, a bracket, or a literal such as 1.5 or true. Commas and colons are skipped.
_JSON_TOKEN: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]|[^][{}\s,:"]+')
_NO_LINE: Final = 0  # the TOML parser does not report line numbers
_NOT_SPACE: Final = re.compile(r"[^ \t\r\n]")
# Numbers stay text, because int() rejects very long ones.
_JSON: Final = json.JSONDecoder(parse_int=str, parse_float=str)


@dataclass(frozen=True, slots=True)
class Mapping:
    """An object's names and values. Unlike a dict, it can have the same name twice."""

    pairs: list[tuple[str, Node]]


@dataclass(frozen=True, slots=True)
class Node:
    line: int  # the line number, counted from 1, or _NO_LINE if it is unknown
    value: str | bytes | list[Node] | Mapping | None
    is_literal: bool = False  # a JSON number, boolean or null


class _OpenBracket(NamedTuple):
    """An array or an object whose closing bracket has not been read yet."""

    line: int
    earlier_siblings: list[Node]


def parse_json(text: str, line: int = 1) -> list[Node]:
    """Return the JSON documents in `text`, whose first line has the number `line`. Raises json.JSONDecodeError."""
    _validate_json(text)  # so the loop below can rely on correct syntax

    nodes: list[Node] = []  # the children of the innermost open bracket, or else the documents
    open_brackets: list[_OpenBracket] = []
    position = 0
    for match in _JSON_TOKEN.finditer(text):
        line += text.count("\n", position, match.start())
        position = match.end()
        token = match[0]
        if token in ("{", "["):
            open_brackets.append(_OpenBracket(line, earlier_siblings=nodes))
            nodes = []
        elif token in ("}", "]"):
            value = nodes if token == "]" else _mapping_of(nodes)
            bracket = open_brackets.pop()
            nodes = bracket.earlier_siblings
            nodes.append(Node(bracket.line, value))
        elif token.startswith('"'):
            nodes.append(Node(line, json.loads(token)))
        elif token == "null":
            nodes.append(Node(line, None, is_literal=True))
        else:
            nodes.append(Node(line, token, is_literal=True))
    return nodes


def _validate_json(text: str) -> None:
    position = 0
    while document := _NOT_SPACE.search(text, position):
        _, position = _JSON.raw_decode(text, document.start())


def _mapping_of(nodes: list[Node]) -> Mapping:
    """Build an object from its children, which alternate between names and values."""
    return Mapping([(str(name.value), node) for name, node in zip(nodes[::2], nodes[1::2], strict=True)])


def json_text(node: Node) -> str:
    """Return a node that was parsed from JSON as compact JSON."""
    if isinstance(node.value, Mapping):
        pairs = (f"{json.dumps(name, ensure_ascii=False)}:{json_text(child)}" for name, child in node.value.pairs)
        return "{" + ",".join(pairs) + "}"
    if isinstance(node.value, list):
        return "[" + ",".join(map(json_text, node.value)) + "]"
    if node.is_literal and node.value is not None:
        return str(node.value)
    return json.dumps(node.value, ensure_ascii=False)


def parse_toml(text: str) -> list[Node]:
    try:
        return [_from_toml(tomllib.loads(text, parse_float=_float_node))]
    except ValueError as error:
        last_line = f"at line {len(text.splitlines())}, the end of the file"
        cause = str(error).replace("at end of document", last_line)
        raise Unreadable(f"not valid TOML: {cause}{no_break_space_hint(text)}") from None


def no_break_space_hint(text: str) -> str:
    """Return a hint for an error message if the text has a no-break space.

    Text copied from web pages often has these, and they look like ordinary spaces.
    """
    before, space, _ = text.partition("\xa0")
    line = before.count("\n") + 1
    return f"; line {line} has a no-break space (U+00A0)" if space else ""


def _float_node(text: str) -> Node:
    """Keep the text of a TOML float, so that 1.10 does not become 1.1."""
    return Node(_NO_LINE, text.replace("_", ""))


def _from_toml(value: Any) -> Node:
    match value:
        case dict():
            return Node(_NO_LINE, Mapping([(name, _from_toml(child)) for name, child in value.items()]))
        case list():
            return Node(_NO_LINE, [_from_toml(child) for child in value])
        case Node():  # a float, which `_float_node` has already converted
            return value
        case bool():
            return Node(_NO_LINE, str(value).lower())
        case date() | time():
            return Node(_NO_LINE, value.isoformat().replace("+00:00", "Z"))
    return Node(_NO_LINE, str(value))
