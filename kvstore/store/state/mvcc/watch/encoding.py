"""WatchResponse, encoded by hand: the header, the events as apply has encoded them, and at the end the watch id.

Protobuf allows fields in any order, so everything but the id is encoded once for a whole group of watchers.

The fields (proto/etcdserverpb/rpc.proto): header 1, watch_id 2, created 3, canceled 4, compact_revision 5,
cancel_reason 6, fragment 7, events 11; Event.prev_kv is 3.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final, NamedTuple, final

from kvstore.pb.rpc_pb2 import WatchCreateRequest
from kvstore.store.state.mvcc.encoding import field, is_delete, split_by_size
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.history.ttl_records import event_fields, record_of
from kvstore.store.state.mvcc.store import MvccStore
from raft.varint import varint

# Bits of a watcher's *variant*: the set of options that affect how events are encoded for that watcher.
NO_PUT: Final = 1
NO_DELETE: Final = 2
PREV_KV: Final = 4
FRAGMENT: Final = 8
TTLS: Final = 16

# Encoded fields. The first byte of each is its tag: the field's number times 8, plus its wire type.
CREATED: Final = b"\x18\x01"
CANCELED: Final = b"\x20\x01"
INVALID_ID: Final = b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"  # watch_id -1

_EVENTS_TAG: Final = b"\x5a"
_PREV_KV_TAG: Final = b"\x1a"
_FRAGMENT_FIELD: Final = b"\x38\x01"
_ENVELOPE_BYTES: Final = 96  # an upper bound for the size of the header, the watch id and the fragment flag

Header = Callable[[int], bytes]  # revision -> the encoded field 1
Encoded = tuple[int, list[bytes]]  # a revision and its events, each as an encoded field
Change = tuple[bytes, bytes | None]  # an event, and the KeyValue that it has replaced if that is known

change_of: Final = attrgetter("event", "prev")  # turns an AppliedEvent into a Change


class Slice(NamedTuple):
    """What a watcher that is behind gets in one round: its events of a run of whole revisions."""

    revisions: list[Encoded]
    last_revision: int  # the last revision that was searched, which need not have an event for the watcher

    @property
    def size(self) -> int:
        size = 0
        for _, events in self.revisions:
            size += sum(map(len, events))
        return size

    def has_events_before(self, end_revision: int) -> bool:
        return any(events for revision, events in self.revisions if revision < end_revision)


@final
class EventResponses:
    """Encoded WatchResponses without a watch id. Watchers with the same options (`variant`) can share them."""

    __slots__ = ("event_count", "messages")

    def __init__(self, revisions: list[Encoded], variant: int, bytes_max: int, header: Header) -> None:
        self.messages = event_responses(revisions, variant, bytes_max, header)
        self.event_count = sum([len(events) for _, events in revisions])


def variant_of(request: WatchCreateRequest) -> int:
    variant = 0
    if request.prev_kv:
        variant |= PREV_KV
    if request.ttls:
        variant |= TTLS
    if request.fragment:
        variant |= FRAGMENT
    if WatchCreateRequest.NOPUT in request.filters:
        variant |= NO_PUT
    if WatchCreateRequest.NODELETE in request.filters:
        variant |= NO_DELETE
    return variant


def id_field(watch_id: int) -> bytes:
    """Encode the field watch_id. It is empty for 0, the default value of proto3."""
    if watch_id == 0:
        return b""
    return b"\x10" + varint(watch_id & 0xFFFF_FFFF_FFFF_FFFF)  # protobuf encodes a negative id as unsigned


def compact_revision_field(revision: int) -> bytes:
    return b"\x28" + varint(revision)


def cancel_reason_field(reason: str) -> bytes:
    return field(b"\x32", reason.encode())


def encode_events(store: MvccStore, revision: int, changes: Iterable[Change], variant: int) -> list[bytes]:
    """Filter the events according to `variant`, and encode each as a protobuf field."""
    has_filters = (variant & (NO_PUT | NO_DELETE)) != 0
    adds_ttls = (variant & TTLS) != 0 and store.has_ttl_records()
    fields: list[bytes] = []
    for event, prev in changes:
        if has_filters and variant & (NO_DELETE if is_delete(event) else NO_PUT):
            continue
        encoded = event + event_fields(record_of(store, revision, event)) if adds_ttls else event
        if prev is not None and variant & PREV_KV:
            fields.append(_with_prev(encoded, prev))
        else:
            fields.append(_EVENTS_TAG + varint(len(encoded)) + encoded)
    return fields


def _with_prev(event: bytes, prev: bytes) -> bytes:
    """Encode an event with its prev_kv as a field. A single join copies each of the two values only once."""
    prev_size = varint(len(prev))
    size = varint(len(event) + 1 + len(prev_size) + len(prev))  # 1 for _PREV_KV_TAG
    return b"".join((_EVENTS_TAG, size, event, _PREV_KV_TAG, prev_size, prev))


def encode_revisions(store: MvccStore, revisions: list[RevisionEvents], variant: int) -> list[Encoded]:
    return [
        (one.revision, encode_events(store, one.revision, map(change_of, one.events), variant)) for one in revisions
    ]


def event_responses(revisions: list[Encoded], variant: int, bytes_max: int, header: Header) -> list[bytes]:
    """Encode responses without a watch id, each with as many complete revisions as fit into `bytes_max`.

    Each header holds the last revision in its response, so a client that resumes after it misses nothing. An oversized
    revision is split only for watchers that requested fragments.
    """
    bytes_max -= _ENVELOPE_BYTES
    responses: list[bytes] = []
    parts: list[bytes] = []
    size = 0
    last_revision = 0

    for revision, events in revisions:
        if not events:
            continue  # the watcher's filters exclude all events of this revision
        events_size = sum(map(len, events))
        if parts and size + events_size > bytes_max:
            responses.append(b"".join([header(last_revision), *parts]))
            parts = []
            size = 0

        if variant & FRAGMENT and events_size > bytes_max:
            responses += _fragments(events, bytes_max, header(revision))
            continue
        parts += events
        size += events_size
        last_revision = revision

    if parts:
        responses.append(b"".join([header(last_revision), *parts]))
    return responses


def _fragments(events: list[bytes], bytes_max: int, header: bytes) -> list[bytes]:
    """One revision in several responses, all but the last marked as fragments. An event is never split."""
    pieces = split_by_size(events, bytes_max)
    last = pieces.pop()
    responses = [header + b"".join(piece) + _FRAGMENT_FIELD for piece in pieces]
    responses.append(header + b"".join(last))
    return responses
