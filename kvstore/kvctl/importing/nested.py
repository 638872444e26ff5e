"""Flattens nested documents: each value is stored under a key that is its path in the document."""

from kvstore.kvctl.importing.records import Format, Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.trees import Mapping, Node


def read_nested(documents: list[Node], reading: Reading) -> Records:
    if reading.document:
        if reading.document > len(documents):
            raise Unreadable(f"there is no document {reading.document}; the file has {len(documents)}")
        documents = [documents[reading.document - 1]]
    if reading.format is Format.YAML:
        documents = [document for document in documents if document.value is not None]
    if len(documents) > 1:
        seen: dict[tuple[str, ...], object] = {}
        for document in documents:
            _refuse_overrides(document, (), seen, reading)
        reading.warn(f"the file's {len(documents)} documents are merged; --document N imports only one")
    for document in documents:
        if _is_section(document):
            yield from _children(document, "", reading)
        elif reading.format is Format.JSON:
            yield from _flattened(document, "", f"line {document.line}", reading)
        else:  # reject a lone value, because any plain text file parses as one in YAML
            yield Problem(f"line {document.line}", "the document is a single value, which has no key")


def _refuse_overrides(node: Node, path: tuple[str, ...], seen: dict[tuple[str, ...], object], reading: Reading) -> None:
    """Refuse documents that set the same path to different values.

    Such documents are alternatives, like Spring's profiles, and must not be merged.
    """
    content = None
    if isinstance(node.value, Mapping):
        for name, child in dict(node.value.pairs).items():
            _refuse_overrides(child, (*path, name), seen, reading)
    else:
        records = _flattened(node, reading.separator.join(path), f"line {node.line}", reading)
        content = {record.key: record.value for record in records if isinstance(record, Record)}
    if seen.setdefault(path, content) != content:
        raise Unreadable(
            f"line {node.line}: an earlier document has another value for {reading.separator.join(path)!r}; "
            "import each with --document N and a prefix of its own"
        )


def _children(parent: Node, path: str, reading: Reading) -> Records:
    seen: dict[str, Node] = {}
    for name, node in _named_children(parent):
        key = path + name
        place = f"line {node.line}, key {key!r}" if node.line else f"key {key!r}"
        # Refuse two sections with the same name even if no keys collide: some parsers ignore the first section.
        first = seen.setdefault(name, node)
        has_section = _is_section(first) or _is_section(node)
        if first is not node and has_section:
            yield Problem(place, f"line {first.line} has the same name")
        else:
            yield from _flattened(node, key, place, reading)


def _is_section(node: Node) -> bool:
    return isinstance(node.value, Mapping | list)


def _named_children(section: Node) -> list[tuple[str, Node]]:
    """Return the children with their names. The items of a list are named by their indexes."""
    if isinstance(section.value, Mapping):
        return section.value.pairs
    assert isinstance(section.value, list)
    return [(str(index), node) for index, node in enumerate(section.value)]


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
