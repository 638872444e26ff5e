"""What an audit event says about a request and its outcome.

Text and bytes are shown only for the fields that are listed here, so a new field cannot leak a value or a secret.
Likewise, a method that is not listed here counts as a write or as administrative, so it cannot escape the log.
"""

from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.common.redaction import redact_urls
from kvstore.common.reserved import BACKUP_QUEUE, QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE, TOPIC_KEYS
from kvstore.common.topics import pattern_prefix
from kvstore.errors import Code, KvError
from kvstore.pb import POOL
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.state.tasks.admission.permissions import permission_key

MESSAGES_MAX: Final = 1000  # of one request; describing more would block the event loop
TEXT_MAX: Final = 1024  # bytes of a key, or characters of a name

_READS: Final = {
    "KV": "Range RangeStream",
    "Keys": "TimeToLive FindTtl Topics Leases",
    "Watch": "Watch",
    "Lease": "LeaseTimeToLive LeaseLeases",
    "Election": "Leader Observe",
    "Tasks": "Get Journal List Names Queues Schedules Subscriptions",
    "History": "Read StateAt Diff Follow Digest Erasures",
    "Auth": "UserGet UserList RoleGet RoleList",
    "Quotas": "List",
    "Maintenance": "Hash HashKV",
    "Peers": "Check Access",
}
_STATUS: Final = ("AuthStatus", "MemberList", "Maintenance/Status", "Peers/List", "Peers/Features", "Peers/Time")
_DATA_SERVICES: Final = ("KV", "Keys", "Lease", "Lock", "Election", "Tasks")

_TEXTS: Final = frozenset(
    (
        *("key", "keys", "range_end", "prefix", "name", "names", "id", "queue", "queues", "group", "topic", "owner"),
        *("pattern", "user", "role", "peerURLs", "peer_urls", "version"),
    )
)
_HIDDEN: Final = frozenset(
    ("token", "by", "minimum", "maximum", "headers", "trace_context", "checkpoint", "beats", "starting", "stalled")
)
_HEXADECIMAL: Final = frozenset(("ID", "memberID", "targetID", "member", "lease", "worker"))  # as kvctl prints them
_WITH_TASK_ID: Final = frozenset(
    ("SignalRequest", *[f"Task{name}Request" for name in ("Cancel", "Retry", "Get", "Journal", "Complete", "Fail")])
)
_WHOLE_PREFIX: Final = {  # requests that may concern anything under a prefix, without naming it
    **{f"Task{name}Request": QUEUE_KEYS for name in ("Names", "Queues", "Schedules", "DeleteSchedule")},
    "TaskSubscriptionsRequest": SUBSCRIPTION_KEYS,
    "TopicsRequest": TOPIC_KEYS,
}
_READING_OPS: Final = frozenset(("Compare", "RangeRequest", "TimeToLiveRequest"))

_FIXED_TEXTS: Final = frozenset(one.message for one in vars(errors).values() if isinstance(one, KvError))
# Denials are recognised by their text, because Lock and Election replace the code.
_DENIALS: Final = frozenset(
    one.message
    for one in (
        *(errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY),
        *(errors.AUTH_OLD_REVISION, errors.AUTH_FAILED, errors.NO_PASSWORD_USER),
    )
)
_SAFE_PREFIXES: Final = (errors.RATE_LIMITED, errors.QUOTA_EXCEEDED, errors.TOKEN_REFUSED)
_UNCERTAIN: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL, Code.UNKNOWN)


def kind_of(method: str) -> str:
    """Return the kind of a method's requests. `Description.kind` refines it for a single request."""
    service, _, name = method.rpartition(".")[2].partition("/")
    if name == "Authenticate":
        return "login"
    if method.startswith("/grpc.") or method.endswith(_STATUS):
        return "status"
    if name in _READS.get(service, "").split():
        return "read"
    return "write" if service in _DATA_SERVICES else "admin"


def request_type(method: str) -> type[Message] | None:
    """Return None for gRPC's own services, which are not in our descriptor pool."""
    _, service, name = method.split("/")
    try:
        return GetMessageClass(POOL.FindServiceByName(service).methods_by_name[name].input_type)
    except KeyError:
        return None


def outcome_of(error: KvError | None, kind: str) -> dict[str, Any]:
    if error is None or error.message.startswith(errors.APPLIED):
        return {"outcome": "ok"}
    outcome = "failed"
    text = error.message
    has_denial_text = text in _DENIALS or text.startswith(errors.TOKEN_REFUSED)
    if has_denial_text or error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
        outcome = "denied"
    elif kind in ("write", "admin") and error.code in _UNCERTAIN and not text.startswith(errors.NOT_APPLIED):
        outcome = "failed" if error == errors.MALFORMED else "unknown"
    elif error.code is Code.CANCELLED:
        outcome = "cancelled"
    # Other errors may quote a value, as that of an increment does.
    is_safe = kind == "admin" or text in _FIXED_TEXTS or text.startswith(_SAFE_PREFIXES)
    return {"outcome": outcome, "code": error.code.name, **({"error": redact_urls(text[:TEXT_MAX])} if is_safe else {})}


@final
class Description:
    """The fields of a request that may be logged, its kind, and the keys that it names."""

    def __init__(
        self,
        message_type: type[Message] | None,
        request: bytes,
        kind: str,
        sources: Mapping[str, Subscription] | None = None,
        find_queue: Callable[[str, bool], str] | None = None,
    ) -> None:
        """`sources` has the subscriptions by queue. `find_queue` gets a task's id, and whether that is exact."""
        self._find_queue = find_queue
        self.kind = kind
        self._sources = sources or {}
        self.fields: dict[str, Any] = {}
        self.ranges: list[tuple[str, bytes, bytes | None]] = []  # the kind of access, and [low, high)
        self.is_truncated = False
        self._messages = 0
        if message_type is None or kind == "login":  # the name in a login may be a mistyped password
            return
        try:
            message = message_type.FromString(request)
        except DecodeError:
            return
        self.fields = self._describe(message)
        if message.DESCRIPTOR.name == "TaskWorkRequest":
            self._add_work(message)
        if not self.is_truncated and self._only_reads(message.DESCRIPTOR.name):
            self.kind = "read"
        elif kind == "write" and any(low == QUEUE_KEYS + BACKUP_QUEUE.encode() for _, low, _ in self.ranges):
            self.kind = "admin"

    def _only_reads(self, name: str) -> bool:
        if name.endswith("TxnRequest"):
            return all(kind == "read" for kind, _, _ in self.ranges)
        return self.fields.get("action") == "GET" or (name == "HistoryBudgetRequest" and not self.fields)

    def _describe(self, message: Any) -> dict[str, Any]:
        self._messages += 1
        found: dict[str, Any] = {}
        fields = message.ListFields()
        if self.kind == "admin":  # a default such as the permission READ is part of the change
            kinds = (FieldDescriptor.TYPE_ENUM, FieldDescriptor.TYPE_BOOL)
            defaults = [one for one in message.DESCRIPTOR.fields if one.type in kinds and not one.has_presence]
            fields += [(one, getattr(message, one.name)) for one in defaults]
        for field, value in fields:
            name = field.name
            is_text = field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES)
            if name in _HIDDEN or (is_text and name not in _TEXTS):
                continue
            if field.is_repeated:
                self.is_truncated |= len(value) > MESSAGES_MAX
                found[name] = [self._show(field, one) for one in value[:MESSAGES_MAX] if self._has_room()]
            elif isinstance(value, bytes) and not _is_utf8(value):
                self.is_truncated |= len(value) > TEXT_MAX
                found[f"{name}_base64"] = b64encode(value[:TEXT_MAX]).decode()
            else:
                found[name] = self._show(field, value)
        self._add_ranges(message)
        if queue := self._queue_of_task(message):
            found["queue"] = queue
            self.ranges.append((self.kind, *range_bounds(permission_key(queue), b"")))
        elif message.DESCRIPTOR.name == "SignalRequest":
            self.ranges.append((self.kind, b"", b""))
        return found

    def _queue_of_task(self, message: Any) -> str:
        if self._find_queue is None or message.DESCRIPTOR.name not in _WITH_TASK_ID:
            return ""
        return self._find_queue(message.id, getattr(message, "is_exact", hasattr(message, "token")))

    def _has_room(self) -> bool:
        self.is_truncated |= self._messages > MESSAGES_MAX
        return self._messages <= MESSAGES_MAX

    def _show(self, field: Any, value: Any) -> Any:
        if field.message_type is not None:
            return self._describe(value)
        if isinstance(value, bytes | str):
            self.is_truncated |= len(value) > TEXT_MAX
            text = value[:TEXT_MAX]
            return text.decode(errors="backslashreplace") if isinstance(text, bytes) else redact_urls(text)
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return field.enum_type.values_by_number[value].name
        return f"{value:x}" if field.name in _HEXADECIMAL else value

    def _add_ranges(self, message: Any) -> None:
        """Add the keys of one message. A queue or a subscription counts as the key that controls access to it."""
        type_name = message.DESCRIPTOR.name
        if type_name == "Subscription":
            self.ranges.append((self.kind, *range_bounds(SUBSCRIPTION_KEYS + message.name.encode(), b"")))
            self._add_source(
                message if message.key or message.pattern else self._sources.get(SUBSCRIPTION_QUEUE + message.name)
            )
            return
        key = getattr(message, "key", None) or getattr(message, "name", None)
        kind = "read" if type_name in _READING_OPS else self.kind
        end = getattr(message, "range_end", b"")
        if isinstance(key, bytes) and not hasattr(message, "key"):  # the name of a lock or an election
            key, end = key + b"/", key + b"0"
        if isinstance(key, bytes) or end:
            bounds = range_bounds(key if isinstance(key, bytes) else b"", end)
            self.ranges.append((kind, *bounds))
            if type_name == "IncrementRequest" or getattr(message, "prev_kv", False):
                self.ranges.append(("read", *bounds))
        if type_name == "PutManyRequest":
            self.ranges += [(kind, *range_bounds(one, b"")) for one in message.keys[:MESSAGES_MAX]]
        elif type_name == "LeaseRevokeRequest" or (type_name == "LeaseTimeToLiveRequest" and message.keys):
            self.ranges.append((kind, b"", None))  # the keys of a lease may be anywhere
        elif type_name == "TaskSetQueueRequest" or (type_name == "TaskQueuesRequest" and message.names):
            names = getattr(message, "names", None) or [message.name]
            self.ranges += [(kind, *range_bounds(permission_key(one), b"")) for one in names[:MESSAGES_MAX]]
        elif prefix := _WHOLE_PREFIX.get(type_name):
            self.ranges.append((kind, prefix, prefix[:-1] + b"0"))
        elif type_name in ("TaskDeleteSubscriptionRequest", "TaskSkipPrunedRequest", "TaskAddDeadLetterRequest"):
            self.ranges.append((kind, *range_bounds(SUBSCRIPTION_KEYS + message.name.encode(), b"")))
        for queue in [getattr(message, "queue", None), *getattr(message, "queues", ())[:MESSAGES_MAX]]:
            if isinstance(queue, str):
                # Without a name, a task goes to the default queue and a list covers all queues.
                everything = b"" if queue else QUEUE_KEYS[:-1] + b"0"
                self.ranges.append((kind, *range_bounds(permission_key(queue), everything)))

    def _add_work(self, registration: Any) -> None:
        """A worker receives the payloads of its queues, and a consumer the values of its subscription's keys."""
        for queue in registration.queues[:MESSAGES_MAX] or ["default"]:
            self.ranges += [(kind, *range_bounds(permission_key(queue), b"")) for kind in ("write", "read")]
            if queue.startswith(SUBSCRIPTION_QUEUE):
                self._add_source(source := self._sources.get(queue))
                if source is not None:
                    keys = Subscription(
                        name=source.name, key=source.key, range_end=source.range_end, pattern=source.pattern
                    )
                    self.fields.setdefault("subscriptions", []).append(self._describe(keys))

    def _add_source(self, source: Subscription | None) -> None:
        """Count the keys of a subscription as read. One that does not exist yet may get any keys."""
        if source is None:
            self.ranges.append(("read", b"", None))
        elif source.pattern:
            with suppress(ValueError):  # the request fails
                prefix = pattern_prefix(source.pattern)
                self.ranges.append(("read", prefix, prefix[:-1] + bytes([prefix[-1] + 1])))
        else:
            self.ranges.append(("read", *range_bounds(source.key, source.range_end)))


def _is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
