"""What the history and subscriptions deliver."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, cast

from kvstore.client.types.drafts import draft_class
from kvstore.client.types.events import Event
from kvstore.common.queues import topics

if TYPE_CHECKING:
    from kvstore.pb import history_pb2, tasks_pb2


@dataclass(frozen=True, slots=True)
class TtlChange:
    """A change of a key's TTL by `Client.expire`. Such a change creates no revision."""

    ttl: float | None  # in seconds, or None if the TTL was removed
    user: str
    time_ns: int  # Unix time of the log entry
    follows_gap: bool = False  # changes just before this one were not kept; kvctl prints [...] for them

    @classmethod
    def of(cls, message: history_pb2.TtlChange) -> TtlChange:
        ttl = message.ttl_ms / 1000 if message.ttl_ms else None
        return cls(ttl, message.user, message.time, message.follows_gap)


@dataclass(frozen=True, slots=True)
class Change:
    """An event from the history, with its time and author."""

    event: Event
    time_ns: int  # Unix time of the log entry
    index: int  # the Raft index of the log entry
    term: int
    member_id: int  # the member that received the request
    user: str
    request_id: str
    sub: int = 0  # the position among the changes of the same revision
    ttl_changes: tuple[TtlChange, ...] = field(default=(), repr=False, compare=False)  # for a PUT, later TTL changes

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.event.kv.mod_revision

    @classmethod
    def of(cls, message: history_pb2.Change) -> Change:
        change = _ChangeDraft()
        change.event = Event.of(message.event)
        change.time_ns = message.time
        change.index = message.index
        change.term = message.term
        change.member_id = message.member
        change.user = message.user
        change.request_id = message.request_id
        change.sub = message.sub
        change.ttl_changes = tuple(map(TtlChange.of, message.ttl_changes[:]))  # a slice is faster to iterate over
        change.__class__ = Change
        return change  # type: ignore[no-any-return]


_ChangeDraft: Final = draft_class(Change)
_NOT_DECODED: Final = cast(Change, None)  # stands in for a lazy `change` while its message is constructed


class _LazyChange:
    """Decodes `Message.change` on first use. It accounts for most of a message's cost, and few consumers need it.

    `change` is a public field of the dataclass, so it cannot be a property. Instead:

    1. `Message._of_attempt` constructs the message with the placeholder `_NOT_DECODED`.
    2. It empties the slot `change`, and fills `_encoded_change`. The methods of `object` get past `frozen=True`.
    3. Reading the empty slot makes Python call `__getattr__`, which decodes the change into that slot.
    """

    __slots__ = ("_encoded_change",)

    if not TYPE_CHECKING:  # hidden from type checkers, which would otherwise accept any attribute

        def __getattr__(self, name: str) -> Change:
            if name != "change":
                return object.__getattribute__(self, name)  # raises the usual AttributeError
            from kvstore.pb import history_pb2

            change = Change.of(history_pb2.Change.FromString(self._encoded_change))
            object.__setattr__(self, "change", change)
            return change


@dataclass(frozen=True, slots=True)
class Message(_LazyChange):
    """A message of a topic. `Message.of` converts a `Change`; for an ordinary key, topic and headers are empty."""

    change: Change
    topic: str
    key: bytes
    value: bytes
    headers: dict[str, str]
    attempt: int = 1  # the number of the delivery attempt
    task: str = ""  # the message's task id in the consumer group's queue
    token: int = 0  # the fencing token of this attempt

    @classmethod
    def of(cls, change: Change, attempt: int = 1, task: str = "", token: int = 0) -> Message:
        kv = change.event.kv
        if change.event.type == "DELETE" and topics.split_key(kv.key):
            raise ValueError(
                "this change is the deletion of a topic's key, and not a message; check `change.event.type`"
            )
        return cls._decode(change, kv.key, kv.value, attempt, task, token)

    @classmethod
    def _of_attempt(cls, assignment: tasks_pb2.TaskAttempt) -> Message:
        """Return the message that a consumer group delivers to a consumer. Its `change` is decoded lazily."""
        change = assignment.change
        kv = change.event.kv
        message = cls._decode(_NOT_DECODED, kv.key, kv.value, assignment.number, assignment.task.id, assignment.token)

        object.__delattr__(message, "change")  # the first access then goes to `_LazyChange.__getattr__`
        # Keep the change as bytes, because the protobuf object would keep the whole response in memory.
        object.__setattr__(message, "_encoded_change", change.SerializeToString())
        return message

    @classmethod
    def _decode(cls, change: Change, key: bytes, value: bytes, attempt: int, task: str, token: int) -> Message:
        """Split a stored key into the topic and the ordering key, and its value into the body and the headers."""
        topic_and_key = topics.split_key(key)
        if topic_and_key is None:  # an ordinary key
            topic = ""
            message_key = key
            body = value
            headers: dict[str, str] = {}
        else:
            topic, message_key = topic_and_key
            body, headers = topics.decode(value)
        return cls(change, topic, message_key, body, headers, attempt, task, token)
