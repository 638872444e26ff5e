"""Flattens nested documents: each value is stored under a key that is its path in the document.

{"db": {"hosts": ["a", "b"]}} becomes db/hosts/0 = a and db/hosts/1 = b. A section is a mapping or a list.
"""

from kvstore.kvctl.importing.records import Format, Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.trees import Mapping, Node


def read_nested(documents: list[Node], options: Reading) -> Records:
    if options.document:  # --document, which counts from 1
        if options.document > len(documents):
            raise Unreadable(f"there is no document {options.document}; the file has {len(documents)}")
        documents = [documents[options.document - 1]]
    if options.format is Format.YAML:  # a stray `---` creates an empty document
        documents = [document for document in documents if document.value is not None]
    if len(documents) > 1:
        seen: dict[tuple[str, ...], object] = {}
        for document in documents:
            _refuse_overrides(document, path=(), seen=seen, options=options)
        options.warn(f"the file's {len(documents)} documents are merged; --document N imports only one")
    for document in documents:
        if _is_section(document):
            yield from _flatten_children(document, key_prefix="", options=options)
        elif options.format is Format.JSON:  # a lone value is stored under the import's prefix itself
            yield from _flatten(document, key="", place=f"line {document.line}", options=options)
        else:  # reject a lone value, because any plain text file parses as one in YAML
            yield Problem(f"line {document.line}", "the document is a single value, which has no key")


def _refuse_overrides(node: Node, path: tuple[str, ...], seen: dict[tuple[str, ...], object], options: Reading) -> None:
    """Refuse documents that set the same path to different values.

    Such documents are alternatives, like Spring's profiles, and must not be merged.

    seen: the content of each path in the documents so far. This function adds the paths under `node`.
    """
    content = None  # stands for any mapping, because mappings can be merged
    if isinstance(node.value, Mapping):
        for name, child in dict(node.value.pairs).items():
            _refuse_overrides(child, (*path, name), seen, options)
    else:
        records = _flatten(node, options.separator.join(path), f"line {node.line}", options)
        content = {record.key: record.value for record in records if isinstance(record, Record)}
    first_content = seen.setdefault(path, content)
    if content != first_content:
        raise Unreadable(
            f"line {node.line}: an earlier document has another value for {options.separator.join(path)!r}; "
            "import each with --document N and a prefix of its own"
        )


def _flatten_children(parent: Node, key_prefix: str, options: Reading) -> Records:
    seen: dict[str, Node] = {}
    for name, node in _named_children(parent):
        key = key_prefix + name
        place = f"line {node.line}, key {key!r}" if node.line else f"key {key!r}"  # TOML has no line numbers
        # Refuse two sections with the same name even if no keys collide: some parsers ignore the first section.
        first_with_name = seen.setdefault(name, node)
        has_section = _is_section(first_with_name) or _is_section(node)
        if first_with_name is not node and has_section:
            yield Problem(place, f"line {first_with_name.line} has the same name")
        else:
            yield from _flatten(node, key, place, options)


def _is_section(node: Node) -> bool:
    return isinstance(node.value, Mapping | list)


def _named_children(section: Node) -> list[tuple[str, Node]]:
    """Return the children with their names. The items of a list are named by their indexes."""
    if isinstance(section.value, Mapping):
        return section.value.pairs
    assert isinstance(section.value, list)
    return [(str(index), node) for index, node in enumerate(section.value)]


def _flatten(node: Node, key: str, place: str, options: Reading) -> Records:
    match node.value:
        case None:
            options.warn("null is stored as an empty value", place)
            yield text_record(place, key, "")
        case str() | bytes():
            yield text_record(place, key, node.value)
        case []:
            yield text_record(place, key, "[]")
        case Mapping([]):
            yield text_record(place, key, "{}")
        case _:
            yield from _flatten_children(node, key + options.separator, options)
