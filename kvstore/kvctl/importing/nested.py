"""Flattens nested documents: each value becomes a key, whose name is the path to it."""

from kvstore.kvctl.importing.records import Problem, Reading, Records, text_record
from kvstore.kvctl.importing.trees import Mapping, Node


def read_nested(documents: list[Node], reading: Reading) -> Records:
    for document in documents:
        if isinstance(document.value, Mapping | list):
            yield from _children(document, "", reading)
        elif document.value is not None:
            yield Problem(f"line {document.line}", "the document is a single value, which has no key")


def _children(parent: Node, path: str, reading: Reading) -> Records:
    value = parent.value
    assert isinstance(value, Mapping | list)
    pairs = value.pairs if isinstance(value, Mapping) else [(str(index), node) for index, node in enumerate(value)]
    seen: dict[str, Node] = {}
    for name, node in pairs:
        key = path + name
        place = f"line {node.line}, key {key!r}" if node.line else f"key {key!r}"
        # Two sections of one name need not share a key, but parsers differ on whether the first one counts.
        first = seen.setdefault(name, node)
        if first is not node and any(isinstance(one.value, Mapping | list) for one in (first, node)):
            yield Problem(place, f"line {first.line} has the same name")
        elif not name:
            yield Problem(place, "an empty key")
        else:
            yield from _flattened(node, key, place, reading)


def _flattened(node: Node, key: str, place: str, reading: Reading) -> Records:
    match node.value:
        case None:
            reading.warn("null is stored as an empty value", place)
            yield text_record(place, key, "")
        case str() | bytes():
            yield text_record(place, key, node.value)
        case []:
            yield text_record(place, key, "[]")
        case Mapping([]):
            yield text_record(place, key, "{}")
        case _:
            yield from _children(node, key + reading.separator, reading)
