"""Fuzzes the hand-written protobuf parsers and encoders. Each input is passed to every fast path.

A fast path must either fall back to the protobuf library, or find the same fields as the library. The library must
decode the output of the hand-written encoders to the same values.
"""

from types import FunctionType, SimpleNamespace
from typing import Any

from google.protobuf.message import DecodeError, Message

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.store.services.kv import KvService
from kvstore.store.state import command
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import encoding
from raft import codec, messages, packed
from raft.errors import MalformedMessage
from raft.pb.peer_pb2 import MessageBatch
from raft.types import Entry, EntryKind
from raft.varint import varint

MODULES = (
    "kvstore.store.state.command",
    "kvstore.store.state.mvcc.encoding",
    "raft.codec",
    "raft.packed",
    "raft.varint",
)
WORDS = (b"\x80\x00", b"\x81\x80\x00", b"\xff" * 9 + b"\x01", b"\xff" * 8 + b"\x7f")


def seeds() -> list[bytes]:
    put = PutRequest(key=b"k", value=b"v")
    kv = KeyValue(key=b"k", value=b"v", lease=-1)
    entries = [Entry(5, 2, b"a", EntryKind.COMMAND), Entry(6, 3, b"", EntryKind.NOOP)]
    peers = [
        messages.AppendEntries(1, 2, 3, 4, 2, entries, 4, 1, 2),
        messages.AppendEntriesResponse(1, 2, 3, 4, True, 5, 2, 1),
        messages.RequestVote(1, 2, 3, 4, 2, True, False),
        messages.Heartbeat(1, 2, 3, 4, 1, 2, True),
        messages.RequestVoteResponse(1, 2, 3, True, True),
        messages.HeartbeatResponse(1, 2, 3, 4),
        messages.HeartbeatResponse(1, 2, 0, 0, messages.Vitals(4, 5, 6, True, False, 7, 8)),
        messages.ReadIndex(1, 2, 3, 4),
        messages.ReadIndexResponse(1, 2, 3, 4, 5),
        messages.TimeoutNow(1, 2, 3),
        messages.Forward(1, 2, 3, [b"a"]),
    ]
    return [
        *(one.SerializeToString() for one in (kv, RangeRequest(key=b"k"), RangeRequest(key=b"k", serializable=True))),
        command.encode_batch(9, [command.encode_request(Op.PUT, put.SerializeToString(), 7, 1, 1, tag=b"tag")]),
        *(encode([one]) for one in peers for encode in (codec.encode_batch, packed.pack)),
    ]


def check(data: bytes) -> bool:
    # Also wrap the input in a batch, so that the fuzzer need not guess the enclosing length fields.
    accepted = [_check_batch(batch) for batch in (data, command.encode_batch(9, [data]))]
    return any([*accepted, _check_range(data), _check_key_value(data), _check_frame(data), _check_packed(data)])


def _parsed[M: Message](kind: type[M], data: bytes) -> M | None:
    try:
        return kind.FromString(data)
    except DecodeError:
        return None


def _check_batch(data: bytes) -> bool:
    """Decoding a log entry raises nothing but a CommandError."""
    try:
        return bool(command.decode_batch(data).requests)
    except command.CommandError:
        return False


def _check_range(data: bytes) -> bool:
    if not isinstance(KvService.range, FunctionType):
        return True  # skip the check, because a compiled method rejects the fake `self` below
    reads: list[list[Any]] = []
    service = SimpleNamespace(_read=lambda *lists: reads.extend(lists))
    KvService.range(service, [SimpleNamespace(request=data, fail=lambda _: None)])
    for serializable, found in zip((True, False), reads, strict=True):
        for _, read in found:
            request = RangeRequest(key=read, serializable=serializable) if isinstance(read, bytes) else read
            assert request.key
            assert request == RangeRequest.FromString(data)
    return any(reads)


def _check_key_value(data: bytes) -> bool:
    kv = _parsed(KeyValue, data)
    if kv is None or not kv.key:
        return False
    kv.DiscardUnknownFields()
    kv.erased = False
    for name in ("create_revision", "mod_revision", "version"):
        setattr(kv, name, max(1, getattr(kv, name)))
    mod = varint(kv.mod_revision)
    ours = encoding.key_value(kv.key, varint(kv.create_revision), mod, kv.version, kv.value, kv.lease)
    assert ours == kv.SerializeToString()
    assert encoding.leases_of([ours]) == {kv.lease} - {0}
    put = encoding.put_event(ours)
    [delete] = encoding.delete_events([kv.key], mod)
    assert (encoding.event_kv(put), encoding.is_erased(put)) == (ours, False)
    assert KeyValue.FromString(encoding.event_kv(delete)) == KeyValue(key=kv.key, mod_revision=kv.mod_revision)
    assert encoding.event_key(put) == encoding.event_key(delete) == kv.key
    return True


def _check_packed(data: bytes) -> bool:
    """The protobuf decoder must accept the same messages, and both encodings must keep their fields."""
    try:
        decoded = packed.unpack(data, 1, 2)
    except MalformedMessage:
        return False
    assert packed.pack(codec.decode_batch(codec.encode_batch(decoded))) == packed.pack(decoded)
    return bool(decoded)


def _check_frame(data: bytes) -> bool:
    try:
        decoded = codec.decode_batch(data)
    except MalformedMessage:
        return False
    expected = MessageBatch.FromString(data)
    expected.DiscardUnknownFields()
    for response in (message.heartbeat_response for message in expected.messages):
        if response.HasField("vitals") and not response.vitals.HasField("work_ms"):  # as release 0.4 sends them
            response.vitals.work_ms = max(response.vitals.save_ms, response.vitals.apply_ms)
    assert MessageBatch.FromString(codec.encode_batch(decoded)) == expected
    return bool(decoded)
