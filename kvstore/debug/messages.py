"""Converts a protobuf message to a printable dict. Stored values are omitted unless they are requested."""

from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

VALUES: Final = frozenset({"value", "payload", "result", "data"})  # fields that are shown only on request
SECRETS: Final = frozenset({"password", "hashedPassword", "hashed_password", "token"})  # never shown
IDS: Final = frozenset({"ID", "member", "instance", "member_id", "cluster_id"})  # fields shown in hexadecimal


def text(data: bytes) -> str:
    """Decode bytes as printable text, with control characters escaped."""
    decoded = data.decode(errors="backslashreplace")
    return (
        decoded
        if decoded.isprintable()
        else "".join([one if one.isprintable() else ascii(one)[1:-1] for one in decoded])
    )


def plain(message: Message, show_values: bool) -> dict[str, Any]:
    """Return the fields that are set, by name. Enum values are shown as names, and ids in hexadecimal."""
    return {field.name: _field(field, value, show_values) for field, value in message.ListFields()}


def _field(field: FieldDescriptor, value: Any, show_values: bool) -> Any:
    if field.is_repeated:
        return [_one(field, one, show_values) for one in value]
    return _one(field, value, show_values)


def _one(field: FieldDescriptor, value: Any, show_values: bool) -> Any:
    if isinstance(value, Message):
        return plain(value, show_values)
    if field.name in SECRETS:
        return "<hidden>"
    if field.name in VALUES and isinstance(value, bytes | str) and not show_values:
        return f"<{len(value.encode() if isinstance(value, str) else value)}B>"
    if isinstance(value, bytes):
        return text(value)
    if field.enum_type is not None:
        found = field.enum_type.values_by_number.get(value)
        return found.name if found is not None else value
    return f"{value:x}" if field.name in IDS and isinstance(value, int) else value
