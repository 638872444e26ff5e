"""Converts between JSON and protobuf messages as etcd's gateway does, in proto3's JSON form.

- Fields are named as in the .proto file. Fields with a default value are omitted.
- Unknown fields are ignored with a warning. kvstore's own fields (such as a TTL) are refused where they do not belong.
- 64-bit numbers are written as strings, and read as strings or numbers.
- Bytes are base64. When read, both alphabets, line breaks and missing padding are accepted.
- An enum is read as its name or its number.

Large documents are converted in a thread, so that other requests do not wait.
"""

import asyncio
import base64
import binascii
import json
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NoReturn, TypeVar

import structlog
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from google.protobuf.message import Message

from kvstore.pb.kv_pb2 import KeyValue

log = structlog.get_logger(__name__)

WARNINGS_MAX: Final = 1000  # so that clients cannot fill the log
_warned: Final[set[str]] = set()  # the unknown fields that have been logged
# The headers of the HTTP response that is being prepared. The first unknown field adds a warning to them.
response_headers: Final[ContextVar[dict[bytes, bytes]]] = ContextVar("response_headers")
IN_PLACE_BYTES: Final = 16 * 1024  # smaller documents are converted on the event loop, in up to about 1 ms
# Converts URL-safe base64 to standard base64, and removes the line breaks that many tools insert.
_STANDARD: Final = str.maketrans("-_", "+/", "\r\n")
# Advice for a client that sends a field to the wrong route. The field names are in lower case without underscores, so
# that they match both snake_case and camelCase.
_ELSEWHERE: Final = {
    **dict.fromkeys(
        ("ttlms", "keepttl", "requestincrement", "requestexpire", "requesttimetolive", "requestsignal"),
        "TTLs, increments and signals belong under /v3/keys/, or in the keys_txn of a request under /v3/tasks/",
    ),
    **dict.fromkeys(("tasks", "keystxn"), "/v3/tasks/submit commits tasks together with a transaction"),
    "idempotencykey": "send it as the header Idempotency-Key",
}

M = TypeVar("M", bound=Message)


class MappingError(ValueError):
    """The JSON document is not a valid form of the protobuf message. The error text is sent to the client."""


async def message_of(kind: type[M], document: bytes) -> M:
    """Like `parse`, but in a thread for a large document. An empty document gives an empty message."""
    if len(document) < IN_PLACE_BYTES:
        return parse(kind, document)
    return await asyncio.to_thread(parse, kind, document)


def parse(kind: type[M], document: bytes) -> M:
    """Convert the first JSON value of the document to a message. Raises MappingError."""
    message = kind()
    try:
        text = document.decode("utf-8")
        start = len(text) - len(text.lstrip(" \t\n\r"))
        value = _DECODER.raw_decode(text, start)[0] if start < len(text) else None  # as in etcd, the rest is ignored
        if value is None:
            return message
        if not isinstance(value, dict):
            raise MappingError("json: the request must be a JSON object")
        ParseDict(_known(kind.DESCRIPTOR, value), message)
    except MappingError:
        raise
    except (ParseError, ValueError) as error:
        raise MappingError(f"json: {' '.join(str(error).split())[:300]}") from None
    except (RecursionError, MemoryError):
        raise MappingError("json: the document is nested too deeply") from None
    return message


def _no_number(name: str) -> NoReturn:
    raise MappingError(f"json: {name} is not valid JSON")


def _number(text: str) -> float:
    """Parse a JSON number. A whole number written as 2.0 or 2e0 becomes an int."""
    number = float(text)
    return int(number) if number.is_integer() else number


_DECODER: Final = json.JSONDecoder(parse_float=_number, parse_constant=_no_number)


def _known(kind: Any, value: dict[str, Any]) -> dict[str, Any]:
    """Return the known fields in a form that the protobuf library reads correctly.

    The library misreads invalid base64, base64 with line breaks, unknown enum values, and strings in place of objects.

    kind: the message's descriptor.
    """
    known: dict[str, Any] = {}
    fields = _fields(kind)
    for name, content in value.items():
        found = fields.get(name)
        if found is None and content:
            field = f"{kind.name}.{name[:40]!a}"
            if advice := _ELSEWHERE.get(name.replace("_", "").lower()):
                raise MappingError(f"json: {kind.name} cannot have {name[:40]}; {advice}")
            if not (headers := response_headers.get({})):
                headers[b"warning"] = b"299 - " + json.dumps(f"ignored the unknown field {field}").encode()
            if field not in _warned and len(_warned) < WARNINGS_MAX:
                _warned.add(field)
                log.warning("ignoring an unknown field in JSON requests", field=field)
        if found is None or content is None:
            continue
        if found.is_repeated and isinstance(content, list):
            known[name] = [_content(found, one) for one in content]
        else:
            known[name] = _content(found, content)
    return known


@cache
def _fields(kind: Any) -> dict[str, Any]:
    """Map .proto and JSON field names to fields. protobuf's own lookup fails on a name with a lone surrogate."""
    return {name: found for found in kind.fields for name in (found.name, found.json_name)}


@cache
def _values(enum: Any) -> frozenset[str]:
    return frozenset(one.name for one in enum.values)


def _content(found: Any, content: Any) -> Any:
    """Check and normalize the JSON value of a field. found: the field's descriptor."""
    if found.type == FieldDescriptor.TYPE_BYTES:
        if not isinstance(content, str):
            raise MappingError(f"json: {found.name} must be a base64 string")
        return _plain_base64(content)
    if found.message_type is not None:
        if not isinstance(content, dict):
            raise MappingError(f"json: {found.name} must be an object")
        return _known(found.message_type, content)
    if found.enum_type is not None:
        is_known = content in _values(found.enum_type) if isinstance(content, str) else type(content) is int
        if not is_known:
            raise MappingError(f"json: unknown value {str(content)[:40]!r} for enum {found.enum_type.full_name}")
    return content


def _plain_base64(text: str) -> str:
    text = text.translate(_STANDARD).rstrip("=")
    text += "=" * (-len(text) % 4)
    try:
        base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise MappingError("json: illegal base64 data") from None
    return text


def json_of(message: Any, envelope: str = "") -> bytes:
    """Return the JSON of a message, inside {envelope: ...} if one is named. Modifies the message."""
    kvs = []
    if "kvs" in message.DESCRIPTOR.fields_by_name:
        # protobuf's converter is too slow for thousands of keys, so convert them here. Leave the first key in the
        # message, to preserve the position of `kvs` in the JSON field order.
        kvs = [_key_value(kv) for kv in message.kvs]
        del message.kvs[1:]
    value = MessageToDict(message, preserving_proto_field_name=True)
    if kvs:
        value["kvs"] = kvs
    if envelope:
        value = {envelope: value}
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def _key_value(kv: KeyValue) -> dict[str, str]:
    found = {}
    if kv.key:
        found["key"] = _base64(kv.key)
    if kv.create_revision:
        found["create_revision"] = str(kv.create_revision)
    if kv.mod_revision:
        found["mod_revision"] = str(kv.mod_revision)
    if kv.version:
        found["version"] = str(kv.version)
    if kv.value:
        found["value"] = _base64(kv.value)
    if kv.lease:
        found["lease"] = str(kv.lease)
    return found


def _base64(content: bytes) -> str:
    return binascii.b2a_base64(content, newline=False).decode()
