"""Finds the class of a recorded exception after a deploy has moved it to another module."""

import json
import sys
from importlib.util import find_spec
from typing import Any

from kvstore.tasks.workflows.error_records import _ancestry, _ClassesByName, _loaded_classes


def with_current_modules(data: bytes) -> bytes:
    """Return the record of an exception, with the names that its classes have in this program."""
    record = json.loads(data)
    _rename(record, _loaded_classes())
    return json.dumps(record).encode()


def _rename(record: dict[str, Any], loaded: _ClassesByName) -> None:
    record["classes"] = _current_names(record["classes"], loaded)
    _, members = record.get("group", ("", []))
    for member in members:
        _rename(member, loaded)


def _current_names(recorded: list[str], loaded: _ClassesByName) -> list[str]:
    """A class has moved if it is missing, and exactly one other has the same name and ancestors of the same names."""
    if recorded[0] in loaded or _awaits_import(recorded[0]):
        return recorded
    bare_names = _without_modules(recorded)
    namesakes = [_ancestry(classes[-1]) for classes in loaded.values() if classes[-1].__name__ == bare_names[0]]
    matches = [ancestry for ancestry in namesakes if _without_modules(ancestry) == bare_names]
    return matches[0] if len(matches) == 1 else recorded


def _awaits_import(class_name: str) -> bool:
    """Whether the class's module may just not be imported yet, as when a step imports it. This imports nothing."""
    parts = class_name.split(".")
    for length in range(1, len(parts)):
        module = ".".join(parts[:length])
        if module not in sys.modules:
            return find_spec(module) is not None
        if not hasattr(sys.modules[module], "__path__"):  # it is no package, so the other parts name no modules
            break
    return False


def _without_modules(names: list[str]) -> list[str]:
    return [name.rpartition(".")[2] for name in names]
