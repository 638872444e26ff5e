"""The gateway reads and writes every message of its routes as the protobuf library does."""

import json
import math
import random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict

from kvstore.operations.gateway.json.mapping import MappingError, parse
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.operations.gateway.json.writing import json_of
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.tasks_pb2 import TasksDue

REQUESTS = list(dict.fromkeys(route.request for route in ROUTES.values()))
RESPONSES = list(dict.fromkeys(route.response for route in ROUTES.values()))
VALUES: dict[int, list[Any]] = {
    FieldDescriptor.CPPTYPE_INT32: [0, -(2**31), 7],
    FieldDescriptor.CPPTYPE_UINT32: [0, 2**32 - 1],
    FieldDescriptor.CPPTYPE_INT64: [0, -(2**63), 2**63 - 1],
    FieldDescriptor.CPPTYPE_UINT64: [0, 2**64 - 1],
    FieldDescriptor.CPPTYPE_DOUBLE: [0.0, 2.0, 0.1, 1e-9, 1e22, math.inf, -math.inf, math.nan],
    FieldDescriptor.CPPTYPE_BOOL: [False, True],
    FieldDescriptor.CPPTYPE_STRING: ["", "%d", '<"\\\n\0é\u2028😀'],
    FieldDescriptor.CPPTYPE_ENUM: [0, 1, 2, 77],
}


def some_fields(descriptor: Any, chance: random.Random, depth: int) -> dict[str, Any]:
    def value(field: Any) -> Any:
        if field.message_type is not None:
            return some_fields(field.message_type, chance, depth - 1) if depth else {}
        if field.type == FieldDescriptor.TYPE_BYTES:
            return chance.randbytes(chance.randrange(5))
        return chance.choice(VALUES[field.cpp_type])

    return {
        field.name: [value(field) for _ in range(chance.randrange(3))] if field.is_repeated else value(field)
        for field in descriptor.fields
        if chance.random() < 0.6
    }


def examples(kinds: list[Any]) -> list[Any]:
    chance = random.Random(1)
    return [kind(**some_fields(kind.DESCRIPTOR, chance, depth=3)) for kind in kinds for _ in range(10)]


def test_messages_are_written_as_protobuf_writes_them() -> None:
    for message in (*examples(REQUESTS + RESPONSES), TasksDue(next={'a"': 1, "b": 0})):
        expected = {"result": MessageToDict(message, preserving_proto_field_name=True)}
        assert json_of(message, "result") == json.dumps(expected, separators=(",", ":"), ensure_ascii=False).encode()


@pytest.mark.parametrize("is_snake_case", [True, False])
def test_requests_that_protobuf_writes_are_read(is_snake_case: bool) -> None:
    for message in examples(REQUESTS):
        document = json.dumps(MessageToDict(message, preserving_proto_field_name=is_snake_case)).encode()
        assert parse(type(message), document, is_strict=True).SerializeToString() == message.SerializeToString()


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        (b'{"success":[{"request_put":{},"request_range":{}}]}', "RequestOp may have only one of request_range, "),
        (b'{"compare":[{"version":1,"value":"YQ=="}]}', "Compare may have only one of version, "),
        (b'{"success":{}}', "success must be an array"),
        (b'{"success":[null]}', "success must be an object"),
        (b'{"success":[{"request_put":{"lease":"x"}}]}', "Failed to parse lease field"),
        (b'{"success":[{"request_txn":' * 50 + b"{}" + b"}]}" * 50, "nested too deeply"),
    ],
    ids=["two operations", "two targets", "no array", "null", "no number", "deep"],
)
def test_refusal_names_its_cause(document: bytes, reason: str) -> None:
    with pytest.raises(MappingError, match=reason):
        parse(pb.TxnRequest, document)
