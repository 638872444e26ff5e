"""Parses YAML into the tree of trees.py, with its aliases and merge keys resolved.

An alias (`*defaults`) repeats an earlier value. A merge key (`<<: *defaults`) copies the pairs of another mapping.

Aliases may add about 16 MiB, and more to a large file. `!!binary` is decoded, and tags such as `!Ref` are invalid.
"""

import base64
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvstore.kvctl.importing.records import Unreadable
from kvstore.kvctl.importing.trees import Mapping, Node, no_break_space_hint

if TYPE_CHECKING:
    import yaml  # imported lazily, because it is slow to load and kvctl's help imports this module

EXPANSION_MAX: Final = 16 << 20  # maximum number of bytes that expanding aliases may add to a YAML file
_NODE_BYTES: Final = 64  # each node counts this many bytes, plus its text, against EXPANSION_MAX
_YAML_TAG: Final = "tag:yaml.org,2002:"
_YAML_TYPES: Final = ("str", "int", "float", "bool", "null", "timestamp", "value", "merge", "binary", "seq", "map")


def parse_yaml(text: str) -> list[Node]:
    """Return the YAML documents. Scalars are not converted to Python types, so `no` and `010` stay text."""
    import yaml

    from kvstore.settings.yaml_loader import Loader

    documents: list[yaml.Node] = []
    try:
        loader = Loader(text)
        while loader.check_node():
            document = loader.get_node()
            assert document is not None
            documents.append(document)
    except yaml.MarkedYAMLError as error:
        marks = ((error.context, error.context_mark), (error.problem, error.problem_mark))
        causes = [f"line {mark.line + 1}: {cause}" for cause, mark in marks if cause and mark]
        if error.problem_mark and text.startswith("\t", error.problem_mark.index):
            causes.append("replace the tab with spaces")
        raise Unreadable(f"not valid YAML: {'; '.join(causes)}{no_break_space_hint(text)}") from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise Unreadable(f"line {line}: not valid YAML: {error.reason}") from None
    except ValueError, OverflowError:  # PyYAML does not check the range of numbers in escapes and directives
        cause = "the number in an escape sequence or a directive is too large"
        raise Unreadable(f"line {loader.line + 1}: not valid YAML: {cause}") from None

    # Only what aliases add should count against EXPANSION_MAX. So the nodes that are written in the file get an
    # allowance of their own, which assumes one node for each character.
    own_size_allowance = _NODE_BYTES * len(text)
    expander = _Expander(bytes_max=own_size_allowance + EXPANSION_MAX)
    return [expander.expand(document) for document in documents]


class _Expander:
    """Resolves YAML aliases and merge keys. `bytes_max` limits the size of the expanded tree, in bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max
        self._ancestors: set[int] = set()  # the id() of each node that is being expanded, to detect cycles

    def expand(self, yaml_node: yaml.Node) -> Node:
        """Convert one of PyYAML's nodes with its descendants, and count their size against the limit."""
        import yaml

        line = yaml_node.start_mark.line + 1
        type_name = yaml_node.tag.removeprefix(_YAML_TAG)
        self._bytes_left -= _NODE_BYTES + len(yaml_node.value)
        if self._bytes_left < 0:
            raise Unreadable(f"line {line}: aliases expand the file by more than {EXPANSION_MAX >> 20} MiB")
        if type_name not in _YAML_TYPES:
            raise Unreadable(
                f"line {line}: the tag {yaml_node.tag} is not supported; quote the value to store it as text"
            )
        if isinstance(yaml_node, yaml.ScalarNode):
            return Node(line, _scalar(yaml_node.value, type_name, line))

        if id(yaml_node) in self._ancestors:
            raise Unreadable(f"line {line}: an alias refers to the value that contains it")
        self._ancestors.add(id(yaml_node))
        value: Mapping | list[Node]
        if isinstance(yaml_node, yaml.MappingNode):
            value = self._expand_mapping(yaml_node)
        else:
            value = list(map(self.expand, yaml_node.value))
        self._ancestors.remove(id(yaml_node))
        return Node(line, value)

    def _expand_mapping(self, yaml_node: yaml.MappingNode) -> Mapping:
        import yaml

        pairs: list[tuple[str, Node]] = []
        merged: dict[str, Node] = {}
        for key, value in yaml_node.value:
            if not isinstance(key, yaml.ScalarNode):
                line = key.start_mark.line + 1
                raise Unreadable(f"line {line}: a key is a list or a mapping; quote text that starts with {{ or [")
            if key.tag == _YAML_TAG + "merge":
                for name, node in _merged_pairs(self.expand(value)):
                    merged.setdefault(name, node)  # the first mapping that has the name wins
            else:
                self._bytes_left -= len(key.value)
                pairs.append((key.value, self.expand(value)))

        for name, _ in pairs:  # the mapping's own keys override the merged ones
            merged.pop(name, None)
        return Mapping([*merged.items(), *pairs])


def _merged_pairs(node: Node) -> Iterator[tuple[str, Node]]:
    """Yield the pairs that a merge key copies. Its value, `node`, is a mapping or a list of mappings."""
    parents = node.value if isinstance(node.value, list) else [node]
    for parent in parents:
        if not isinstance(parent.value, Mapping):
            raise Unreadable(f"line {parent.line}: << can only merge mappings")
        yield from parent.value.pairs


def _scalar(text: str, type_name: str, line: int) -> str | bytes | None:
    if type_name == "null":
        return None
    if type_name != "binary":
        return text
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise Unreadable(f"line {line}: the !!binary value is not base64") from None
