"""Reads protobuf messages from JSON as etcd's gateway does, in proto3's JSON form.

- Fields are named as in the .proto file, or in camelCase.
- kvstore's own routes refuse unknown fields. etcd's ignore them with a warning, except kvstore's own (such as a TTL).
- 64-bit numbers are strings or numbers.
- Bytes are base64. Both alphabets, line breaks and missing padding are accepted.
- An enum is its name or its number.

Large documents are converted in a thread, so that other requests do not wait.
"""

import asyncio
import binascii
import json
import re
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NoReturn

import structlog
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import ParseDict, ParseError
from google.protobuf.message import Message

from kvstore.store.state.checks import ALL_OPS_MAX

log = structlog.get_logger(__name__)

# At most this many unknown fields are logged, so that clients cannot fill the log.
WARNINGS_MAX: Final = 1000
_warned: Final[set[str]] = set()  # the unknown fields that have been logged
# The headers of the HTTP response that is being prepared. The first unknown field adds a warning to them.
response_headers: Final[ContextVar[dict[bytes, bytes]]] = ContextVar("response_headers")
IN_PLACE_BYTES: Final = 16 * 1024  # smaller documents are converted on the event loop, in up to about 1 ms
# A request may have this many objects and arrays, and this many commas, for each operation of the largest transaction.
OBJECTS_PER_OP: Final = 3
COMMAS_PER_OP: Final = 15
_DEPTH_MAX: Final = 100  # of nested messages, as in the protobuf library
_TOO_DEEP: Final = "json: the document is nested too deeply"
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)  # it never fails, so the search takes linear time
_TO_STANDARD_BASE64: Final = bytes.maketrans(b"-_", b"+/")  # from the URL-safe alphabet
# Advice for a client that sends a field to the wrong route. The field names are in lower case without underscores, so
# that they match both snake_case and camelCase.
_ADVICE_BY_FIELD: Final = {
    **dict.fromkeys(
        (
            "ttlms",
            "keepttl",
            "requestincrement",
            "requestexpire",
            "requesttimetolive",
            "requestsignal",
            "requestappend",
        ),
        "appends, TTLs, increments and signals belong under /v3/keys/, "
        "or in the keys_txn of a request under /v3/tasks/",
    ),
    **dict.fromkeys(("tasks", "keystxn"), "/v3/tasks/submit commits tasks together with a transaction"),
    "idempotencykey": "send it as the header Idempotency-Key",
}


class MappingError(ValueError):
    """The JSON document is not a valid form of the protobuf message. The error text is sent to the client."""


async def message_of[M: Message](kind: type[M], document: bytes, *, is_strict: bool, ops_max: int) -> M:
    """Like `parse`, but in a thread for a large document. An empty document gives an empty message."""
    if len(document) < IN_PLACE_BYTES:
        return parse(kind, document, is_strict, ops_max)
    return await asyncio.to_thread(parse, kind, document, is_strict, ops_max)


def parse[M: Message](kind: type[M], document: bytes, is_strict: bool = False, ops_max: int = ALL_OPS_MAX) -> M:
    """Convert the first JSON value of the document to a message. Raises MappingError.

    is_strict: whether an unknown field is refused.
    ops_max: the number of operations in the largest transaction that the member accepts.
    """
    _check_value_count(document, ops_max)
    message = kind()
    try:
        text = document.decode("utf-8")
        start = len(text) - len(text.lstrip(" \t\n\r"))
        if start == len(text):
            return message
        value, _ = _DECODER.raw_decode(text, start)  # as in etcd, any text after the first value is ignored
        if value is None:
            return message
        if not isinstance(value, dict):
            raise MappingError("json: the request must be a JSON object")
        _fill(message, value, is_strict, depth=1)
    except MappingError:
        raise
    except (ParseError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise MappingError(f"json: {reason[:300]}") from None
    except RecursionError, MemoryError:
        raise MappingError(_TOO_DEEP) from None
    return message


def _check_value_count(document: bytes, ops_max: int) -> None:
    """Refuse a document of very many small values before it is parsed, which would take seconds."""
    objects_max = OBJECTS_PER_OP * ops_max
    commas_max = COMMAS_PER_OP * ops_max

    def has_too_many(text: bytes) -> bool:
        return text.count(b"{") + text.count(b"[") > objects_max or text.count(b",") > commas_max

    def has_too_many_strings() -> bool:
        """After each comma or bracket there are at most two, a name and a value."""
        return document.count(b'"') - document.count(b'\\"') > 4 * (objects_max + commas_max)

    # Counting is faster than removing strings, which takes time and memory for each of them.
    if has_too_many(document) and (has_too_many_strings() or has_too_many(_STRING.sub(b"", document))):
        raise MappingError(
            f"json: too many operations or values in the request; it may have {objects_max} objects and arrays, "
            f"and {commas_max} values"
        )


def _reject_constant(name: str) -> NoReturn:
    """Refuse NaN and Infinity, which Python's parser would accept."""
    raise MappingError(f"json: {name} is not valid JSON")


def _parse_number(text: str) -> float:
    """Parse a JSON number. A whole number written as 2.0 or 2e0 becomes an int."""
    number = float(text)
    return int(number) if number.is_integer() else number


_DECODER: Final = json.JSONDecoder(parse_float=_parse_number, parse_constant=_reject_constant)


def _fill(message: Any, value: dict[str, Any], is_strict: bool, depth: int) -> None:
    """Set the message's fields from a JSON object. Unless `is_strict`, an empty unknown field is dropped silently.

    The protobuf library gets only the numbers, texts, flags and checked enums. It is slow, and misreads invalid base64,
    base64 with line breaks, unknown enum values, and strings in place of objects.
    """
    if depth > _DEPTH_MAX:
        raise MappingError(_TOO_DEEP)
    fields = _fields_by_name(message.DESCRIPTOR)
    scalars = {}
    oneofs = set()
    for name, content in value.items():
        field = fields.get(name)
        if field is None:
            if content or is_strict:
                _report_unknown(message.DESCRIPTOR, name, is_strict)
            continue
        if content is None:
            continue

        if (oneof := field.containing_oneof) is not None:
            if oneof in oneofs:
                choices = ", ".join(choice.name for choice in oneof.fields)
                raise MappingError(f"json: {message.DESCRIPTOR.name} may have only one of {choices}")
            oneofs.add(oneof)
        if field.is_repeated and not isinstance(content, list):
            raise MappingError(f"json: {field.name} must be an array")

        if field.type == FieldDescriptor.TYPE_BYTES:
            _set_bytes(message, field, content)
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            _set_messages(message, field, content, is_strict, depth + 1)
        else:
            _check_enums(field, content)
            scalars[name] = content
    if scalars:
        ParseDict(scalars, message)


def _set_bytes(message: Any, field: Any, content: Any) -> None:
    if field.is_repeated:
        getattr(message, field.name)[:] = [_decoded(field, item) for item in content]
    else:
        setattr(message, field.name, _decoded(field, content))


def _set_messages(message: Any, field: Any, content: Any, is_strict: bool, depth: int) -> None:
    target = getattr(message, field.name)
    if field.is_repeated:
        del target[:]  # the object may have the field under both of its names
        for item in content:
            _fill(target.add(), _object(field, item), is_strict, depth)
    else:
        target.SetInParent()
        _fill(target, _object(field, content), is_strict, depth)


def _report_unknown(descriptor: Any, field_name: str, is_strict: bool) -> None:
    """Warn the client and the log of a field that is ignored. Raises MappingError if it must not be."""
    if advice := _ADVICE_BY_FIELD.get(field_name.replace("_", "").lower()):
        raise MappingError(f"json: {descriptor.name} cannot have {field_name[:40]}; {advice}")
    if is_strict:
        known = ", ".join(field.name for field in descriptor.fields) or "none"
        raise MappingError(f"json: {descriptor.name} has no field {field_name[:40]!a}; its fields are: {known}")

    field = f"{descriptor.name}.{field_name[:40]!a}"
    headers = response_headers.get({})  # a WebSocket has no response headers
    if not headers:
        # 299 is HTTP's code for a miscellaneous warning. json.dumps quotes and escapes the text.
        headers[b"warning"] = b"299 - " + json.dumps(f"ignored the unknown field {field}").encode()
    if field not in _warned and len(_warned) < WARNINGS_MAX:
        _warned.add(field)
        log.warning("ignoring an unknown field in JSON requests", field=field)


@cache
def _fields_by_name(descriptor: Any) -> dict[str, Any]:
    """Map .proto and JSON field names to fields. protobuf's own lookup fails on a name with a lone surrogate."""
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


@cache
def _enum_names(enum: Any) -> frozenset[str]:
    return frozenset(value.name for value in enum.values)


def _object(field: Any, content: Any) -> dict[str, Any]:
    if not isinstance(content, dict):
        raise MappingError(f"json: {field.name} must be an object")
    return content


def _check_enums(field: Any, content: Any) -> None:
    if field.enum_type is not None:
        for item in content if field.is_repeated else [content]:
            if not _is_enum_value(field.enum_type, item):
                raise MappingError(f"json: unknown value {str(item)[:40]!r} for enum {field.enum_type.full_name}")


def _is_enum_value(enum: Any, content: Any) -> bool:
    if isinstance(content, str):
        return content in _enum_names(enum)
    return type(content) is int  # `isinstance` would accept true and false


def _decoded(field: Any, content: Any) -> bytes:
    if not isinstance(content, str):
        raise MappingError(f"json: {field.name} must be a base64 string")
    try:
        text = content.encode("ascii").translate(_TO_STANDARD_BASE64, b"\r\n").rstrip(b"=")  # many tools break lines
        return binascii.a2b_base64(text + b"=" * (-len(text) % 4), strict_mode=True)  # pads to a multiple of four
    except ValueError:
        raise MappingError("json: illegal base64 data") from None
