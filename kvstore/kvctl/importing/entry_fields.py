"""Inspects the fields of a dump's entry, which is a JSON object with a key and a value.

For example:

    etcd, kvstore   {"key": "YQ==", "value": "Yg==", "create_revision": 2, "mod_revision": 2}
    Consul          {"key": "a", "value": "Yg==", "flags": 0}
    by hand         {"key_utf8": "a", "value_utf8": "b"}
"""

from typing import Final, TypeAlias

from kvstore.kvctl.importing.trees import Mapping, Node

Fields: TypeAlias = dict[str, Node]

_REVISION_FIELDS: Final = frozenset({"create_revision", "mod_revision"})
_KEY_AND_METADATA_FIELDS: Final = _REVISION_FIELDS | {"key", "key_utf8", "version", "lease", "flags", "expires_at"}
_VALUE_FIELDS: Final = frozenset({"value", "value_utf8"})


def fields_of(node: Node) -> Fields:
    """Return the fields of a JSON object by their names in lower case. Any other node has none."""
    if not isinstance(node.value, Mapping):
        return {}
    return {name.lower(): child for name, child in node.value.pairs}


def checked_fields(entry: Node) -> Fields:
    """Return the fields of an entry that can be imported. Raises ValueError with a message for the user."""
    if not isinstance(entry.value, Mapping):
        raise ValueError("not an object with key and value")
    fields = fields_of(entry)
    if len(fields) < len(entry.value.pairs):
        raise ValueError("a field occurs twice")
    if not _has_key(fields):
        raise ValueError('neither "key" (base64) nor "key_utf8"; for a nested document, pass --format json')

    if is_set(fields, "erased"):
        raise ValueError("the value was erased")
    if field_text(fields, "type") == "DELETE":
        raise ValueError("this is a deletion from a history, not a key")

    # Exports omit empty values, so a missing value is an error only if an unknown field might hold it instead.
    unknown = unknown_fields(fields)
    if unknown and not has_value(fields):
        raise ValueError(f'neither "value" (base64) nor "value_utf8", but {min(unknown)!r}')
    return fields


def is_entry(fields: Fields) -> bool:
    if "key_utf8" in fields:
        return True
    if "key" not in fields or not isinstance(fields["key"].value, str):
        return False
    # A "key" field alone does not prove a dump: a configuration file may have such a field too.
    return has_value(fields) or has_revisions(fields)


def _has_key(fields: Fields) -> bool:
    return "key" in fields or "key_utf8" in fields


def has_value(fields: Fields) -> bool:
    return not _VALUE_FIELDS.isdisjoint(fields)


def has_null_value(fields: Fields) -> bool:
    return any(fields[name].value is None for name in _VALUE_FIELDS if name in fields)


def has_revisions(fields: Fields) -> bool:
    """Return whether etcd or kvstore has written the entry, which then is certainly in base64."""
    return not _REVISION_FIELDS.isdisjoint(fields)


def unknown_fields(fields: Fields) -> set[str]:
    return fields.keys() - _KEY_AND_METADATA_FIELDS - _VALUE_FIELDS


def is_set(fields: Fields, name: str) -> bool:
    """Return whether the field exists and is not null, empty, 0 or false.

    The parser keeps numbers and booleans as text, so they are compared with "0" and "false".
    """
    return name in fields and fields[name].value not in (None, "", "0", "false")


def field_text(fields: Fields, name: str) -> str:
    return str(fields[name].value) if name in fields else ""
