"""Parses JSON, YAML and TOML into one kind of tree.

The tree keeps line numbers, duplicate keys and the text of numbers.
"""

import base64
import json
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, time
from typing import TYPE_CHECKING, Any, Final

from kvstore.kvctl.importing.records import Unreadable

if TYPE_CHECKING:
    import yaml  # imported lazily, because it is slow to load and kvctl's help imports this module

EXPANSION_MAX: Final = 16 << 20  # maximum number of bytes that expanding aliases may add to a YAML file
_NODE_BYTES: Final = 64  # each node counts this many bytes, plus its text, against EXPANSION_MAX

_JSON_TOKEN: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]|[^][{}\s,:"]+')
_SPACE: Final = re.compile(r"[ \t\r\n]*")
# Numbers stay text, because int() rejects very long ones.
_JSON: Final = json.JSONDecoder(parse_int=str, parse_float=str)
_YAML_TAG: Final = "tag:yaml.org,2002:"
_YAML_TYPES: Final = ("str", "int", "float", "bool", "null", "timestamp", "value", "merge", "binary", "seq", "map")


@dataclass(frozen=True, slots=True)
class Mapping:
    pairs: list[tuple[str, "Node"]]


@dataclass(frozen=True, slots=True)
class Node:
    line: int  # 0 if the parser does not report line numbers
    value: "str | bytes | list[Node] | Mapping | None"
    is_literal: bool = False  # a JSON number or boolean


def parse_json(text: str, line: int = 1) -> list[Node]:
    """Return the JSON documents in `text`, whose first line has the number `line`. Raises json.JSONDecodeError."""
    position = 0
    while (space := _SPACE.match(text, position)) and space.end() < len(text):
        position = _JSON.raw_decode(text, space.end())[1]
    # The loop above has validated the text, so this one only builds the tree from the tokens.
    stack: list[tuple[int, list[Node]]] = [(line, [])]
    position = 0
    for found in _JSON_TOKEN.finditer(text):
        line += text.count("\n", position, found.start())
        token = found[0]
        position = found.end()
        if token in ("{", "["):
            stack.append((line, []))
        elif token in ("}", "]"):
            start, nodes = stack.pop()
            stack[-1][1].append(Node(start, nodes if token == "]" else _paired(nodes)))
        elif token[0] == '"':
            stack[-1][1].append(Node(line, json.loads(token)))
        else:
            stack[-1][1].append(Node(line, None if token == "null" else token, is_literal=True))
    return stack[0][1]


def _paired(nodes: list[Node]) -> Mapping:
    return Mapping([(str(name.value), node) for name, node in zip(nodes[::2], nodes[1::2], strict=True)])


def json_text(node: Node) -> str:
    """Return a node that was parsed from JSON as compact JSON."""
    if isinstance(node.value, Mapping):
        pairs = (f"{json.dumps(name, ensure_ascii=False)}:{json_text(one)}" for name, one in node.value.pairs)
        return "{" + ",".join(pairs) + "}"
    if isinstance(node.value, list):
        return "[" + ",".join(map(json_text, node.value)) + "]"
    return str(node.value) if node.is_literal and node.value else json.dumps(node.value, ensure_ascii=False)


def parse_toml(text: str) -> list[Node]:
    try:
        return [_from_toml(tomllib.loads(text, parse_float=lambda number: (number.replace("_", ""),)))]
    except ValueError as error:
        last = f"at line {len(text.splitlines())}, the end of the file"
        raise Unreadable(
            f"not valid TOML: {str(error).replace('at end of document', last)}{_invisible(text)}"
        ) from None


def _invisible(text: str) -> str:
    """Return a hint for an error message if the text has a no-break space.

    Text copied from web pages often has these, and they look like ordinary spaces.
    """
    before, found, _ = text.partition("\xa0")
    line = before.count("\n") + 1
    return f"; line {line} has a no-break space (U+00A0)" if found else ""


def _from_toml(value: Any) -> Node:
    match value:
        case dict():
            return Node(0, Mapping([(name, _from_toml(one)) for name, one in value.items()]))
        case list():
            return Node(0, [_from_toml(one) for one in value])
        case tuple():  # `parse_toml` wraps the text of a float in a tuple
            return Node(0, value[0])
        case bool():
            return Node(0, str(value).lower())
        case date() | time():
            return Node(0, value.isoformat().replace("+00:00", "Z"))
    return Node(0, str(value))


def parse_yaml(text: str) -> list[Node]:
    """Return the YAML documents. Scalars are not converted to Python types, so `no` and `010` stay text."""
    import yaml

    documents: list[yaml.Node] = []
    try:
        loader = yaml.SafeLoader(text)
        while loader.check_node() and (document := loader.get_node()):
            documents.append(document)
    except yaml.MarkedYAMLError as error:
        marks = ((error.context, error.context_mark), (error.problem, error.problem_mark))
        causes = [f"line {mark.line + 1}: {cause}" for cause, mark in marks if cause and mark]
        raise Unreadable(f"not valid YAML: {'; '.join(causes)}{_invisible(text)}") from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise Unreadable(f"line {line}: not valid YAML: {error.reason}") from None
    except (ValueError, OverflowError):  # PyYAML does not check the range of numbers in escapes and directives
        cause = "the number in an escape sequence or a directive is too large"
        raise Unreadable(f"line {loader.line + 1}: not valid YAML: {cause}") from None
    return list(map(_Yaml(EXPANSION_MAX + _NODE_BYTES * len(text)).node, documents))


class _Yaml:
    """Resolves YAML aliases and merge keys. `budget` limits the size of the expanded tree, in bytes."""

    def __init__(self, budget: int) -> None:
        self._budget = budget
        self._open: set[int] = set()

    def node(self, source: "yaml.Node") -> Node:
        import yaml

        line = source.start_mark.line + 1
        kind = source.tag.removeprefix(_YAML_TAG)
        self._budget -= _NODE_BYTES + len(source.value)
        if self._budget < 0:
            raise Unreadable(f"line {line}: aliases expand the file by more than {EXPANSION_MAX >> 20} MiB")
        if kind not in _YAML_TYPES:
            raise Unreadable(f"line {line}: the tag {source.tag} is not supported; quote the value to store it as text")
        if isinstance(source, yaml.ScalarNode):
            return Node(
                line, _binary(source.value, line) if kind == "binary" else None if kind == "null" else source.value
            )
        if id(source) in self._open:
            raise Unreadable(f"line {line}: an alias refers to the value that contains it")
        self._open.add(id(source))
        value = self._mapping(source) if isinstance(source, yaml.MappingNode) else list(map(self.node, source.value))
        self._open.remove(id(source))
        return Node(line, value)

    def _mapping(self, source: "yaml.MappingNode") -> Mapping:
        import yaml

        pairs: list[tuple[str, Node]] = []
        merged: dict[str, Node] = {}
        for key, value in source.value:
            if not isinstance(key, yaml.ScalarNode):
                line = key.start_mark.line + 1
                raise Unreadable(f"line {line}: a key is a list or a mapping; quote text that starts with {{ or [")
            if key.tag == _YAML_TAG + "merge":
                for name, node in _inherited(self.node(value)):
                    merged.setdefault(name, node)
            else:
                self._budget -= len(key.value)
                pairs.append((key.value, self.node(value)))
        own = {name for name, _ in pairs}
        return Mapping([*(pair for pair in merged.items() if pair[0] not in own), *pairs])


def _inherited(node: Node) -> Iterator[tuple[str, Node]]:
    for one in node.value if isinstance(node.value, list) else [node]:
        if not isinstance(one.value, Mapping):
            raise Unreadable(f"line {one.line}: << can only merge mappings")
        yield from one.value.pairs


def _binary(text: str, line: int) -> bytes:
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise Unreadable(f"line {line}: the !!binary value is not base64") from None
