"""Writes protobuf messages as etcd's gateway does, in proto3's JSON form.

- Fields are named as in the .proto file. Fields with a default value are omitted.
- 64-bit numbers are strings, bytes are base64, and an enum is its name, or its number if it has none.

protobuf's own converter decides how to write a field anew for each value, and builds dictionaries whose base64 the JSON
encoder then scans for characters to escape. Here each field gets a function once, which returns the finished text.
"""

import json
import math
from binascii import b2a_base64
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

Writer = Callable[[Any], bytes]

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)


def json_of(message: Message, envelope: str = "") -> bytes:
    """Return the JSON of a message, inside {envelope: ...} if one is named."""
    document = _message_writer(b"")(message)
    return b'{"%b":%b}' % (envelope.encode(), document) if envelope else document


@cache
def _field_writer(field: Any) -> Writer:
    """Return a function that writes the field's name and its value."""
    name = b'"%b":' % field.name.encode()
    if not field.is_repeated:
        return _value_writer(field, name)

    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        write = _value_writer(field.message_type.fields_by_name["value"], b":")
        return lambda entries: b"%b{%b}" % (name, b",".join([_text(str(key)) + write(entries[key]) for key in entries]))
    write = _value_writer(field, b"")
    return lambda values: b"%b[%b]" % (name, b",".join(map(write, values)))


def _value_writer(field: Any, prefix: bytes) -> Writer:  # noqa: PLR0911  # one for each type
    """Return a function that writes `prefix` and one value of the field's type."""
    if field.type == FieldDescriptor.TYPE_BYTES:
        template = prefix + b'"%b"'
        return lambda content: template % b2a_base64(content, newline=False)

    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_MESSAGE:
            return _message_writer(prefix)
        case FieldDescriptor.CPPTYPE_INT64 | FieldDescriptor.CPPTYPE_UINT64:
            return (prefix + b'"%d"').__mod__
        case FieldDescriptor.CPPTYPE_INT32 | FieldDescriptor.CPPTYPE_UINT32:
            return (prefix + b"%d").__mod__
        case FieldDescriptor.CPPTYPE_BOOL:
            return lambda flag: prefix + (b"true" if flag else b"false")
        case FieldDescriptor.CPPTYPE_STRING:
            return lambda text: prefix + _text(text)
        case FieldDescriptor.CPPTYPE_ENUM:
            names = {value.number: _text(value.name) for value in reversed(field.enum_type.values)}
            return lambda number: prefix + (names.get(number) or b"%d" % number)
        case _:
            return lambda number: prefix + _float(number)


def _message_writer(prefix: bytes) -> Writer:
    template = prefix + b"{%b}"
    return lambda message: template % b",".join([_field_writer(field)(value) for field, value in message.ListFields()])


def _text(text: str) -> bytes:
    return _ENCODER.encode(text).encode()


def _float(number: float) -> bytes:
    text = _ENCODER.encode(number).encode()
    return text if math.isfinite(number) else b'"%b"' % text  # JSON has no NaN or Infinity, so they are strings
