"""KeyValue and Event as protobuf, encoded by hand: message objects would cost more than the rest of a put.

The result is what protobuf itself would write: fields in order, default values left out. So a stored KeyValue can be
copied into a RangeResponse, a DeleteRangeResponse or an Event as it is. For reading there are the generated classes,
except for the key of an event, which is read often.

The layouts, with tags in hexadecimal. Sizes and numbers are varints.

    KeyValue      0a SIZE key  10 create_revision  18 mod_revision  20 version  2a SIZE value  30 lease
    put Event     12 SIZE KeyValue
    delete Event  08 01  12 SIZE KeyValue, which has only a key and a mod_revision
"""

from collections.abc import Iterable, Iterator
from typing import Final

from kvstore.pb.kv_pb2 import KeyValue
from raft.varint import varint, varint_at

_UNSIGNED: Final = (1 << 64) - 1  # masks a negative int64 to the unsigned number that protobuf encodes
_TYPE_TAG: Final = 0x08  # Event.type, which only a deletion has
_PUT_SIZE_AT: Final = 1  # the offset of the KeyValue's size in the Event of a put
_DELETE_SIZE_AT: Final = 3
_LEASE_TAG: Final = 0x30
_EMPTY_VALUE: Final = b"\x2a\x00"  # appended to a KeyValue, it overrides the value
_LEASE_FIELD_BYTES_MAX: Final = 11

# Tags of repeated fields in responses.
KVS_TAG: Final = b"\x12"  # RangeResponse.kvs, PutResponse.prev_kv
PREV_KVS_TAG: Final = b"\x1a"  # DeleteRangeResponse.prev_kvs
RESPONSES_TAG: Final = b"\x1a"  # TxnResponse.responses
ERASED_TAIL: Final = b"\xc0\x3e\x01"  # KeyValue.erased, which is its last field


def field(tag: bytes, content: bytes) -> bytes:
    """A length-delimited field."""
    return tag + varint(len(content)) + content


def key_value(key: bytes, create: bytes, mod: bytes, version: int, value: bytes, lease: int) -> bytes:
    """Encode a KeyValue. `create` and `mod` are revisions as varints, so that a request encodes its revision once."""
    key_size = varint(len(key))
    if value:
        value_size = varint(len(value))
        kv = b"\x0a%b%b\x10%b\x18%b\x20%b\x2a%b%b" % (key_size, key, create, mod, varint(version), value_size, value)
    else:
        kv = b"\x0a%b%b\x10%b\x18%b\x20%b" % (key_size, key, create, mod, varint(version))
    if lease:
        return b"%b\x30%b" % (kv, varint(lease & _UNSIGNED))
    return kv


def put_event(kv: bytes) -> bytes:
    """Encode the Event of a put."""
    return b"\x12" + varint(len(kv)) + kv


def delete_event(key: bytes, mod: bytes) -> bytes:
    """Encode the Event of a deletion. `mod` is its revision as a varint."""
    kv = b"\x0a%b%b\x18%b" % (varint(len(key)), key, mod)
    return b"\x08\x01\x12%b%b" % (varint(len(kv)), kv)


def delete_events(keys: list[bytes], mod: bytes) -> list[bytes]:
    """Return a delete event for each key. Keys of equal length share their leading bytes, which are encoded once."""
    tail = b"\x18" + mod
    heads: dict[int, bytes] = {}  # key size -> the bytes of the event that precede the key
    for key_size in set(map(len, keys)):
        template = delete_event(bytes(key_size), mod)
        heads[key_size] = template[: -key_size - len(tail)]
    return [heads[len(key)] + key + tail for key in keys]


def is_delete(event: bytes) -> bool:
    return event[0] == _TYPE_TAG


def event_kv(event: bytes) -> bytes:
    """The encoded KeyValue in an event that this module has written."""
    return event[_kv_start(event) :]


def event_key(event: bytes) -> bytes:
    """The key in an event that this module has written."""
    return key_of(event, _kv_start(event))


def _kv_start(event: bytes) -> int:
    """Skip the size of the KeyValue, which need not be decoded, since the KeyValue ends with the event."""
    at = _DELETE_SIZE_AT if event[0] == _TYPE_TAG else _PUT_SIZE_AT
    while event[at] >= 128:
        at += 1
    return at + 1


def key_of(kv: bytes, at: int = 0) -> bytes:
    """The key of the encoded KeyValue that begins at `at`. It is always the first field, since keys are never empty."""
    size = kv[at + 1]  # the byte after the tag
    at += 2
    if size >= 128:  # the varint has more than one byte
        size, at = varint_at(kv, at - 1)
    return kv[at : at + size]


def decoded(kvs: Iterable[bytes]) -> Iterator[KeyValue]:
    """Decode the KeyValues of one step, each into the same message, since making a message costs as much as parsing.

    The message keeps the memory of all of them until it is freed.
    """
    message = KeyValue()
    parse = message.ParseFromString
    for kv in kvs:
        parse(kv)
        yield message


def leases_of(kvs: list[bytes]) -> set[int]:
    """Return the lease IDs in encoded KeyValues. For speed, parse a KeyValue only if a lease tag is near its end."""
    leases = {kv.lease for kv in decoded([kv for kv in kvs if _LEASE_TAG in kv[-_LEASE_FIELD_BYTES_MAX:]])}
    return leases - {0}  # 0 means no lease: the byte that looked like a tag was part of another field


def without_values(kvs: list[bytes]) -> list[bytes]:
    """The encoded KeyValues of one step, as `keys_only` returns them."""
    return [kv.SerializeToString() for kv in decoded([kv + _EMPTY_VALUE for kv in kvs])]


def is_erased(event: bytes) -> bool:
    """Whether an erasure has removed the event's value.

    An ordinary value may end in the same bytes as ERASED_TAIL, so an event with that ending is parsed to make sure.
    """
    return event.endswith(ERASED_TAIL) and KeyValue.FromString(event_kv(event)).erased


def erased_event(event: bytes) -> bytes | None:
    """Return the event of a put without its value, or None if it has no value."""
    message = KeyValue.FromString(event_kv(event))
    if not message.value:
        return None
    message.value = b""
    message.erased = True
    return put_event(message.SerializeToString())


def split_by_size(items: list[bytes], bytes_max: int) -> list[list[bytes]]:
    """Split items into lists of at most `bytes_max` bytes. Oversized items get their own list. Never returns `[]`."""
    lists: list[list[bytes]] = [[]]
    size = 0
    for item in items:
        size += len(item)
        if size > bytes_max and lists[-1]:
            lists.append([])
            size = len(item)
        lists[-1].append(item)
    return lists


def range_response(header: bytes, kvs: list[bytes], count: int, more: bool) -> bytes:
    """Encode a RangeResponse, in which `kvs`, `more` and `count` have the field numbers 2, 3 and 4.

    `header` is the encoded header field, or is empty if the response has no header.
    """
    parts = [header]
    for kv in kvs:
        parts += (b"\x12", varint(len(kv)), kv)
    if more:
        parts.append(b"\x18\x01")  # more = true
    if count:
        parts += (b"\x20", varint(count))
    return b"".join(parts)


def point_response(header: bytes, kv: bytes | None) -> bytes:
    """Return an encoded RangeResponse for a single key, which may not exist."""
    if kv is None:
        return header
    return b"".join((header, KVS_TAG, varint(len(kv)), kv, b"\x20\x01"))  # the last field is count = 1
