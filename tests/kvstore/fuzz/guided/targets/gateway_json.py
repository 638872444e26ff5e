"""Fuzzes the gateway's JSON parsing. An input's first byte selects the request type, and the rest is the body.

A body must yield the same documents however it is split into reads. A document must either be rejected with an error
that can be serialized, or produce a message that survives a round trip through JSON.
"""

import json
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from kvstore.errors import Code, KvError
from kvstore.operations.gateway.json.documents import Documents
from kvstore.operations.gateway.json.mapping import MappingError, parse
from kvstore.operations.gateway.json.responses import error_document
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.operations.gateway.json.writing import json_of
from tests.kvstore.fuzz.guided.support import chunks

MODULES = (
    "kvstore.operations.gateway.json.mapping",
    "kvstore.operations.gateway.json.documents",
    "kvstore.operations.gateway.json.writing",
    "google.protobuf.json_format",
)
WORDS = (b"\\ud800", b"\\u0000", b"1e400", b"1e30", b"9" * 20, b'"NaN"', b"null", b"true", b"[]", b"{}", b"[" * 60)

KINDS = sorted({route.request for route in ROUTES.values()}, key=lambda kind: kind.DESCRIPTOR.full_name)
_VALUES = {FieldDescriptor.TYPE_BYTES: "YQ==", FieldDescriptor.TYPE_STRING: "a", FieldDescriptor.TYPE_BOOL: True}


def seeds() -> list[bytes]:
    return [bytes([number]) + json.dumps(_example(kind.DESCRIPTOR, 2)).encode() for number, kind in enumerate(KINDS)]


def _example(kind: Any, depth: int) -> dict[str, Any]:
    found = {}
    for field in kind.fields:
        if field.containing_oneof and field is not field.containing_oneof.fields[0]:
            continue
        if field.message_type:
            value = _example(field.message_type, depth - 1) if depth else {}
        else:
            value = field.enum_type.values[-1].name if field.enum_type else _VALUES.get(field.type, "7")
        found[field.name] = [value] if field.is_repeated else value
    return found


def check(data: bytes) -> bool:
    kind = KINDS[int.from_bytes(data[:1]) % len(KINDS)]
    body = data[1:]
    assert _documents([body]) == _documents(chunks(body, 1 + len(body) % 7))
    try:
        message = parse(kind, body)
    except MappingError as error:
        json.loads(error_document(KvError(Code.INVALID_ARGUMENT, str(error))))
        return False
    encoded = message.SerializeToString(deterministic=True)
    document = json_of(message)
    assert parse(kind, document).SerializeToString(deterministic=True) == encoded
    assert _documents([document]) == [document, b""]
    return True


def _documents(reads: list[bytes]) -> list[bytes]:
    documents = Documents(1 << 20)
    return [*(document for data in reads for document in documents.feed(data)), documents.rest()]
