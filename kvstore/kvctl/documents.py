"""Writes keys as a nested JSON or YAML document, which `kvctl import` reads back as the same keys and values.

Every value is text, since the store knows no types. Only YAML can hold other bytes, as !!binary.
"""

import json
import sys
from collections import defaultdict
from typing import IO, Any, Final, TypeAlias

Values: TypeAlias = dict[str, str | bytes]

_DEPTH_MAX: Final = 32  # deeper levels stay in one name, because writers and parsers recurse


def write_json_document(values: Values, out: IO[bytes]) -> None:
    out.write(json.dumps(_nested(values), indent=2, ensure_ascii=False).encode() + b"\n")


def write_yaml_document(values: Values, out: IO[bytes]) -> None:
    import yaml

    class Dumper(yaml.SafeDumper):
        """Keeps the style of text from other users of PyYAML."""

    def represent_text(dumper: Dumper, text: str) -> yaml.Node:
        # A parser reads U+0085 as \n, unless it is escaped.
        style = '"' if "\x85" in text else "|" if "\n" in text else None
        return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)

    Dumper.add_representer(str, represent_text)
    yaml.dump(_nested(values), out, Dumper, encoding="utf-8", allow_unicode=True, sort_keys=False, width=sys.maxsize)


def _nested(values: Values, depth: int = 0) -> dict[str, Any] | list[Any]:
    """Split the names at slashes. If `a` has a value, it cannot be a section too, so `a/b` stays one name."""
    document: dict[str, Any] = {}
    sections: defaultdict[str, Values] = defaultdict(dict)
    for name, value in values.items():
        section, slash, rest = name.partition("/")
        if slash and section not in values and depth < _DEPTH_MAX:
            sections[section][rest] = value
            document[section] = None  # reserves the section's position
        else:
            document[name] = value
    for section, children in sections.items():
        document[section] = _nested(children, depth + 1)

    indexes = [str(index) for index in range(len(document))]
    is_list = depth > 0 and document.keys() == set(indexes)
    return [document[index] for index in indexes] if is_list else document
