"""Encode and decode the messages of a request's path, and vitals, as records of a fixed layout.

Protobuf's objects cost several times as much as the system call that carries such a message. A packed frame is a series
of records: a tag, the little-endian fields, and then the items of an AppendEntries or a Forward. The stream implies the
sender and the receiver. No MessageBatch begins with one of the tags, since protobuf has no field 0.

A frame with any other message is a MessageBatch (codec.py), as is every frame for a peer whose Hello lacks
`reads_packed`. A released layout never changes: a message that uses a newer field travels in a MessageBatch.
"""

import struct
from collections.abc import Callable
from operator import attrgetter
from struct import Struct
from typing import Any, Final, final

from raft.codec import ENTRIES_MAX, FRAME_BYTES_MAX, KINDS, MESSAGES_MAX, decode_batch, encode_batch
from raft.errors import MalformedMessage
from raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Forward,
    Heartbeat,
    HeartbeatResponse,
    Message,
    ReadIndex,
    ReadIndexResponse,
    Vitals,
)
from raft.types import INDEX_MAX, Entry, NodeId


@final
class _Layout:
    def __init__(self, tag: int, make: Callable[..., Message], codes: str, names: str) -> None:
        """`make` takes the receiver, the sender and the named fields."""
        self.tag = tag
        self.make = make
        self.record = Struct("<B" + codes)
        self.fields_of: Callable[[Message], Any] = attrgetter(*names.split())


def _make_append(to: NodeId, sender: NodeId, term: int, prev_index: int, prev_term: int, *others: int) -> Message:
    return AppendEntries(to, sender, term, prev_index, prev_term, [], *others)


def _make_forward(to: NodeId, sender: NodeId, term: int, follower_commit: bool) -> Message:
    return Forward(to, sender, term, [], follower_commit)


def _make_report(to: NodeId, sender: NodeId, term: int, read_round: int, *vitals: Any) -> Message:
    return HeartbeatResponse(to, sender, term, read_round, Vitals(*vitals))


_BY_TYPE: Final[dict[type, _Layout]] = {
    AppendEntries: _Layout(1, _make_append, "6Q", "term prev_index prev_term commit read_round replicated_index"),
    AppendEntriesResponse: _Layout(
        2, AppendEntriesResponse, "2Q?3Q", "term match_index rejected rejected_index hint_term read_round"
    ),
    Heartbeat: _Layout(3, Heartbeat, "4Q?Q", "term commit read_round replicated_index quiet stored_index"),
    HeartbeatResponse: _Layout(4, HeartbeatResponse, "2Q", "term read_round"),
    ReadIndex: _Layout(5, ReadIndex, "2Q", "term context"),
    ReadIndexResponse: _Layout(6, ReadIndexResponse, "3Q?", "term context index uncommitted"),
    Forward: _Layout(7, _make_forward, "Q?", "term follower_commit"),
}
_WITH_VITALS: Final = _Layout(
    0,
    _make_report,
    "5Q2?2Q",
    "term read_round vitals.applied vitals.save_ms vitals.apply_ms vitals.is_fit vitals.hears_receiver "
    "vitals.delay_ms vitals.work_ms",
)
_BY_TAG: Final = {layout.tag: layout for layout in [*_BY_TYPE.values(), _WITH_VITALS]}
_LENGTH: Final = Struct("<I")  # the number of items, or the size of a forwarded one
_ENTRY: Final = Struct("<QBI")  # term, kind, size


def pack(messages: list[Message]) -> bytes:
    """Encode one frame for a peer that reads packed frames."""
    pieces: list[bytes] = []
    for message in messages:
        layout = _BY_TYPE.get(type(message))
        if layout is None:
            return encode_batch(messages)
        if isinstance(message, HeartbeatResponse) and message.vitals is not None:
            layout = _WITH_VITALS
        pieces.append(layout.record.pack(layout.tag, *layout.fields_of(message)))
        if isinstance(message, AppendEntries):
            pieces.append(_LENGTH.pack(len(message.entries)))
            for entry in message.entries:
                pieces.append(_ENTRY.pack(entry.term, entry.kind, len(entry.data)))
                pieces.append(entry.data)
        elif isinstance(message, Forward):
            pieces.append(_LENGTH.pack(len(message.data)))
            for data in message.data:
                pieces.append(_LENGTH.pack(len(data)))
                pieces.append(data)
    return b"".join(pieces)


def unpack(frame: bytes, to: NodeId, sender: NodeId) -> list[Message]:
    """Decode a frame of either kind from the stream of `sender`. Raises MalformedMessage."""
    if not 0 < len(frame) <= FRAME_BYTES_MAX or frame[0] not in _BY_TAG:
        return _unpack_batch(frame, to, sender)
    messages: list[Message] = []
    at = 0
    try:
        while at < len(frame) and len(messages) < MESSAGES_MAX:
            layout = _BY_TAG[frame[at]]
            fields = layout.record.unpack_from(frame, at)[1:]
            at += layout.record.size
            if max(fields) > INDEX_MAX:
                raise MalformedMessage(f"invalid index, term or round {max(fields)}")
            message = layout.make(to, sender, *fields)
            if isinstance(message, AppendEntries):
                at = _read_entries(frame, at, message)
            elif isinstance(message, Forward):
                at = _read_proposals(frame, at, message)
            messages.append(message)
    except (KeyError, struct.error) as error:
        raise MalformedMessage(f"an unknown or incomplete record at byte {at}") from error
    if at != len(frame):
        raise MalformedMessage(f"{len(messages)} records end at byte {at} of a frame of {len(frame)} bytes")
    return messages


def _read_entries(frame: bytes, at: int, message: AppendEntries) -> int:
    """Add the entries that begin at `at` to the message, and return where they end."""
    count: int = _LENGTH.unpack_from(frame, at)[0]
    at += _LENGTH.size
    last_index = message.prev_index + count
    if count > ENTRIES_MAX or last_index > INDEX_MAX:
        raise MalformedMessage(f"{count} entries after {message.prev_index} are too many")
    lowest_term = message.prev_term or 1
    for index in range(message.prev_index + 1, last_index + 1):
        term, kind, size = _ENTRY.unpack_from(frame, at)
        at += _ENTRY.size + size
        if not lowest_term <= term <= message.term or kind >= len(KINDS):
            raise MalformedMessage(f"entry {index}@{term} of kind {kind} in term {message.term}")
        message.entries.append(Entry(index, term, frame[at - size : at], KINDS[kind]))
        lowest_term = term
    return at


def _read_proposals(frame: bytes, at: int, message: Forward) -> int:
    """Add the proposals that begin at `at` to the message, and return where they end."""
    count: int = _LENGTH.unpack_from(frame, at)[0]
    at += _LENGTH.size
    for _ in range(count):
        size: int = _LENGTH.unpack_from(frame, at)[0]
        at += _LENGTH.size + size
        message.data.append(frame[at - size : at])
    return at


def _unpack_batch(frame: bytes, to: NodeId, sender: NodeId) -> list[Message]:
    messages = decode_batch(frame)
    for message in messages:
        if message.sender != sender or message.to != to:
            raise MalformedMessage(f"a message {message.sender:x} -> {message.to:x} on the stream of {sender:x}")
    return messages
