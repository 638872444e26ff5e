"""Converts a protobuf message to a printable dict. Stored values are omitted unless they are requested."""

from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

VALUE_FIELDS: Final = frozenset({"value", "payload", "result", "data"})  # fields that are shown only on request
SECRET_FIELDS: Final = frozenset({"password", "hashedPassword", "hashed_password", "token"})  # never shown
ID_FIELDS: Final = frozenset({"ID", "member", "instance", "member_id", "cluster_id"})  # fields shown in hexadecimal


def text(data: bytes) -> str:
    """Decode bytes as printable text, with control characters escaped."""
    decoded = data.decode(errors="backslashreplace")
    if decoded.isprintable():
        return decoded
    return "".join(map(_printable, decoded))


def _printable(char: str) -> str:
    return char if char.isprintable() else ascii(char)[1:-1]  # the escape sequence, without quotes


def plain(message: Message, show_values: bool) -> dict[str, Any]:
    """Return the fields that are set, by name. Enum values are shown as names, and ids in hexadecimal."""
    return {field.name: _field(field, value, show_values) for field, value in message.ListFields()}


def _field(field: FieldDescriptor, value: Any, show_values: bool) -> Any:
    if field.is_repeated:
        return [_item(field, item, show_values) for item in value]
    return _item(field, value, show_values)


def _item(field: FieldDescriptor, value: Any, show_values: bool) -> Any:
    if isinstance(value, Message):
        return plain(value, show_values)
    if field.name in SECRET_FIELDS:
        return "<hidden>"

    is_stored_value = field.name in VALUE_FIELDS and isinstance(value, bytes | str)
    if is_stored_value and not show_values:
        data = value.encode() if isinstance(value, str) else value
        return f"<{len(data)}B>"
    return _scalar(field, value)


def _scalar(field: FieldDescriptor, value: Any) -> Any:
    if isinstance(value, bytes):
        return text(value)
    if field.enum_type is not None:
        constant = field.enum_type.values_by_number.get(value)
        return value if constant is None else constant.name
    if field.name in ID_FIELDS and isinstance(value, int):
        return f"{value:x}"
    return value
