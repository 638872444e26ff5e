"""Flattens nested documents: each value is stored under a key that is its path in the document.

{"db": {"hosts": ["a", "b"]}} becomes db/hosts/0 = a and db/hosts/1 = b. A section is a mapping or a list.

Null becomes an empty value, with a warning, and an empty list or mapping becomes [] or {}. JSON that is a single value
is stored under the prefix itself. If two paths give the same key, the user must choose another --separator.
"""

from kvstore.kvctl.importing.records import Format, Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.trees import Mapping, Node


def read_nested(documents: list[Node], options: Reading) -> Records:
    documents = _select_documents(documents, options)
    if len(documents) > 1:
        conflicts = _ConflictDetector(options)
        for document in documents:
            conflicts.add(document)
        options.warn(f"the file's {len(documents)} documents are merged; --document N imports only one")
    for document in documents:
        if _is_section(document):
            yield from _flatten_children(document, key_prefix="", options=options)
        elif options.format is Format.JSON:  # a lone value is stored under the import's prefix itself
            yield from _flatten(document, key="", location=f"line {document.line}", options=options)
        else:  # reject a lone value, because any plain text file parses as one in YAML
            yield Problem(f"line {document.line}", "the document is a single value, which has no key")


def _select_documents(documents: list[Node], options: Reading) -> list[Node]:
    if options.document:  # --document, which counts from 1
        if options.document > len(documents):
            raise Unreadable(f"there is no document {options.document}; the file has {len(documents)}")
        documents = [documents[options.document - 1]]
    if options.format is Format.YAML:  # a stray `---` creates an empty document
        documents = [document for document in documents if document.value is not None]
    return documents


class _ConflictDetector:
    """Refuses documents that set the same path to different values.

    `db: {host: a}` and `db: {port: 1}` can be merged. `db: {host: a}` and `db: {host: b}` cannot: such documents are
    alternatives, like Spring's profiles. A list counts as one value, so `[a]` and `[a, b]` conflict too.
    """

    # This marker is recorded as the content of every mapping, so that two mappings at the same path never conflict.
    # Only their children can.
    _ANY_MAPPING = object()

    def __init__(self, options: Reading) -> None:
        self._options = options
        self._content_by_path: dict[tuple[str, ...], object] = {}

    def add(self, node: Node, path: tuple[str, ...] = ()) -> None:
        """Record the node and its descendants. Raises Unreadable if one conflicts with an earlier document."""
        key = self._options.separator.join(path)
        content: object
        if isinstance(node.value, Mapping):
            for name, child in dict(node.value.pairs).items():
                self.add(child, (*path, name))
            content = self._ANY_MAPPING
        else:
            records = _flatten(node, key, f"line {node.line}", self._options)
            content = {record.key: record.value for record in records if isinstance(record, Record)}

        if path not in self._content_by_path:
            self._content_by_path[path] = content
        elif content != self._content_by_path[path]:
            raise Unreadable(
                f"line {node.line}: an earlier document has another value for {key!r}; "
                "import each with --document N and a prefix of its own"
            )


def _flatten_children(parent: Node, key_prefix: str, options: Reading) -> Records:
    first_by_name: dict[str, Node] = {}
    for name, node in _named_children(parent):
        key = key_prefix + name
        location = f"line {node.line}, key {key!r}" if node.line else f"key {key!r}"  # TOML has no line numbers
        # Refuse two sections with the same name even if no keys collide: some parsers ignore the first section.
        first_with_name = first_by_name.setdefault(name, node)
        has_section = _is_section(first_with_name) or _is_section(node)
        if first_with_name is not node and has_section:
            yield Problem(location, f"line {first_with_name.line} has the same name")
        else:
            yield from _flatten(node, key, location, options)


def _is_section(node: Node) -> bool:
    return isinstance(node.value, Mapping | list)


def _named_children(section: Node) -> list[tuple[str, Node]]:
    """Return the children with their names. The items of a list are named by their indexes."""
    if isinstance(section.value, Mapping):
        return section.value.pairs
    assert isinstance(section.value, list)
    return [(str(index), node) for index, node in enumerate(section.value)]


def _flatten(node: Node, key: str, location: str, options: Reading) -> Records:
    match node.value:
        case None:
            options.warn("null is stored as an empty value", location)
            yield text_record(location, key, "")
        case str() | bytes():
            yield text_record(location, key, node.value)
        case []:
            yield text_record(location, key, "[]")
        case Mapping([]):
            yield text_record(location, key, "{}")
        case _:
            yield from _flatten_children(node, key + options.separator, options)
