"""Makes the value of a view from its keys. pydantic checks the types, which the codec of tasks takes on trust."""

import json
from collections.abc import Callable
from types import MappingProxyType
from typing import Any, Final

from kvstore.client.errors import InvalidValue

# pydantic's numbers accept the line break at the end of a file, but its booleans do not, so these are read as JSON too.
_WRONG_KINDS: Final = ("literal_error", "enum", "is_instance_of", "sequence_str", "bool_parsing")


def converter(prefix: bytes, model: Any) -> Callable[[dict[str, bytes]], Any]:
    """Return a function that makes a `model`, or without one a mapping, from keys. It may raise `InvalidValue`."""
    if model is None:
        return MappingProxyType
    if prefix and not prefix.endswith(b"/"):  # no name would match a field, and each field would get its default
        raise ValueError(f"the prefix of a view with a model must end with '/', unlike {prefix!r}")
    try:
        from pydantic import TypeAdapter, ValidationError
    except ImportError as error:
        raise ImportError("a view with a dataclass or a model needs pydantic 2: pip install pydantic") from error

    adapter = TypeAdapter(model)

    def convert(keys: dict[str, bytes]) -> Any:
        try:
            tree = _nested(keys)
            while True:
                try:
                    return adapter.validate_python(tree)
                except ValidationError as error:  # its own text has the values, which may be secrets
                    problems = error.errors()
                if not sum(_reinterpret(tree, problem["loc"], problem["type"]) for problem in problems):
                    raise ValueError("; ".join(f"{'/'.join(map(str, p['loc']))}: {p['msg']}" for p in problems))
        except Exception as error:  # the model's own code may raise anything
            raise InvalidValue(f"the keys under {prefix!r} do not fit the model: {error}") from error

    return convert


def _nested(keys: dict[str, bytes]) -> dict[str, Any]:
    tree: dict[str, Any] = {}
    for name, value in sorted(keys.items()):  # a key comes before those below it
        *folders, leaf = name.split("/")
        node = tree
        for folder in folders:
            node = node.setdefault(folder, {})
            if not isinstance(node, dict):
                raise ValueError(f"{name} is below a key that has a value")
        text = value.decode(errors="replace")
        node[leaf] = text if text.encode() == value else value
    return tree


def _reinterpret(node: Any, location: tuple[Any, ...], problem: str) -> bool:
    """Read refused text as None or JSON, and numbered keys as a list, as `kvctl import` writes them, if possible."""
    parent: Any = None
    for part in location:  # it also names the members of unions, which are skipped
        if (isinstance(node, dict) and part in node) or (isinstance(node, list) and part in range(len(node))):
            parent, name, node = node, part, node[part]
    is_wrong_kind = problem.endswith("_type") or problem in _WRONG_KINDS
    if parent is None or not isinstance(node, str | dict) or not (is_wrong_kind or node in ("", "null")):
        return False
    try:
        parent[name] = json.loads(node or "null") if isinstance(node, str) else [node[str(i)] for i in range(len(node))]
    except ValueError, KeyError:
        return False
    return True
