"""What a watch delivers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal

from kvstore.client.types.drafts import draft_class
from kvstore.client.types.keys import Header, KeyValue

if TYPE_CHECKING:
    from kvstore.pb import kv_pb2


@dataclass(frozen=True, slots=True)
class Event:
    """A put or delete of one key."""

    type: Literal["PUT", "DELETE"]
    kv: KeyValue  # for a DELETE, only `key` and `mod_revision` are set
    prev_kv: KeyValue | None
    expired: bool = field(default=False, repr=False)  # a DELETE because the key's TTL ran out
    ttl: float | None = field(default=None, repr=False)  # seconds; what a PUT set or kept, or the TTL that expired
    ttl_user: str = field(default="", repr=False)  # the user who set that TTL

    @classmethod
    def of(cls, message: kv_pb2.Event) -> Event:
        event = _EventDraft()
        event.type = "DELETE" if message.type else "PUT"
        event.kv = KeyValue.of(message.kv)
        event.prev_kv = KeyValue.of(message.prev_kv) if message.HasField("prev_kv") else None
        event.expired = message.expired
        event.ttl = message.ttl_ms / 1000 or None
        event.ttl_user = message.ttl_user
        event.__class__ = Event
        return event  # type: ignore[no-any-return]


_EventDraft: Final = draft_class(Event)


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """A batch of events in revision order. The events of one revision are never split across responses."""

    header: Header
    events: tuple[Event, ...] = ()

    @property
    def is_progress(self) -> bool:
        """Whether this is a progress notification, which has no events."""
        return not self.events


@dataclass(frozen=True, slots=True)
class StreamEvent:
    """An event of a stream, as `Client.read_stream` yields it."""

    number: int  # counts from 1; pass it as `expected` or `after` to continue after this event
    value: bytes
    revision: int  # the revision at which the event was appended
