"""What an audit event says about a request.

Text and bytes are shown only for the fields that are listed here, so a new field cannot leak a value or a secret.
Likewise, a method that is not listed here counts as a write or as administrative, so it cannot escape the log.
"""

from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import Any, Final, final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.common.redaction import redact_urls
from kvstore.common.reserved import BACKUP_QUEUE, QUEUE_KEYS, SUBSCRIPTION_QUEUE
from kvstore.pb import POOL
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.server.audit.accesses import MESSAGES_MAX, Access, accesses_of, no_key, queue_access, subscribed_keys

TEXT_MAX: Final = 1024  # bytes of a key, or characters of a name

# The methods that only read, by service.
_READ_METHODS: Final = {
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
_STATUS_METHODS: Final = (
    "AuthStatus",
    "MemberList",
    "Maintenance/Status",
    "Peers/List",
    "Peers/Features",
    "Peers/Time",
)
_DATA_SERVICES: Final = ("KV", "Keys", "Lease", "Lock", "Election", "Tasks")

# The only fields of type string or bytes that are shown.
_SHOWN_TEXT_FIELDS: Final = frozenset(
    (
        *("key", "keys", "range_end", "prefix", "name", "names", "id", "queue", "queues", "group", "topic", "owner"),
        *("pattern", "user", "role", "peerURLs", "peer_urls", "version"),
    )
)
# These fields are never shown, whatever their type.
_HIDDEN_FIELDS: Final = frozenset(
    ("token", "by", "minimum", "maximum", "headers", "trace_context", "checkpoint", "beats", "starting", "stalled")
)
_HEX_FIELDS: Final = frozenset(("ID", "memberID", "targetID", "member", "lease", "worker"))  # as kvctl prints them
_WITH_TASK_ID: Final = frozenset(
    (
        "SignalRequest",
        "TaskCancelRequest",
        "TaskRetryRequest",
        "TaskGetRequest",
        "TaskJournalRequest",
        "TaskCompleteRequest",
        "TaskFailRequest",
    )
)
_BACKUP_KEY: Final = QUEUE_KEYS + BACKUP_QUEUE.encode()


def kind_of(method: str) -> str:
    """Return the kind of a method's requests. `Description.kind` refines it for a single request."""
    _, _, unqualified = method.rpartition(".")  # "/etcdserverpb.KV/Range" gives "KV/Range"
    service, _, name = unqualified.partition("/")
    if name == "Authenticate":
        return "login"
    if method.startswith("/grpc.") or method.endswith(_STATUS_METHODS):
        return "status"
    if name in _READ_METHODS.get(service, "").split():
        return "read"
    return "write" if service in _DATA_SERVICES else "admin"


def request_type(method: str) -> type[Message] | None:
    """Return the class of a method's requests, or None for gRPC's own services, which are not in our pool."""
    _, service, name = method.split("/")
    try:
        return GetMessageClass(POOL.FindServiceByName(service).methods_by_name[name].input_type)
    except KeyError:
        return None


@final
class Description:
    """The fields of a request that may be logged, its kind, and the keys that it names."""

    def __init__(
        self,
        message_type: type[Message] | None,
        request: bytes,
        kind: str,
        subscriptions: Mapping[str, Subscription] | None = None,
        find_queue: Callable[[str, bool], str] | None = None,
    ) -> None:
        """Decode and describe a request. One that cannot be decoded has no fields.

        kind: the kind of the method, which the request's content may change to "read" or "admin".
        subscriptions: the definitions of the subscriptions, by queue.
        find_queue: returns the queue of a task, given its id and whether that is exactly the stored id.
        """
        self._find_queue = find_queue
        self.kind = kind
        self._subscriptions = subscriptions or {}
        self.fields: dict[str, Any] = {}
        self.accesses: list[Access] = []
        self.is_truncated = False
        self._message_count = 0

        if message_type is None or kind == "login":  # the name in a login may be a mistyped password
            return
        try:
            message = message_type.FromString(request)
        except DecodeError:
            return

        self.fields = self._describe(message)
        if message.DESCRIPTOR.name == "TaskWorkRequest":
            self._add_worker_accesses(message)
        if not self.is_truncated and self._only_reads(message.DESCRIPTOR.name):
            self.kind = "read"
        elif kind == "write" and any(access.low == _BACKUP_KEY for access in self.accesses):
            self.kind = "admin"

    def _only_reads(self, name: str) -> bool:
        if name.endswith("TxnRequest"):
            return all(access.kind == "read" for access in self.accesses)
        if name == "HistoryBudgetRequest":
            return not self.fields  # a request that sets nothing queries the retention policy
        return self.fields.get("action") == "GET"  # an AlarmRequest that lists the alarms

    def _describe(self, message: Any) -> dict[str, Any]:
        """Return the fields of a message that may be logged, and add its keys to `accesses`."""
        self._message_count += 1
        shown: dict[str, Any] = {}
        for field, value in self._fields_of(message):
            if not _may_show(field):
                continue
            if field.is_repeated:
                shown[field.name] = self._list_to_json(field, value)
            elif isinstance(value, bytes) and not _is_utf8(value):
                shown[f"{field.name}_base64"] = b64encode(self._truncate(value, TEXT_MAX)).decode()
            else:
                shown[field.name] = self._to_json(field, value)

        self.accesses += accesses_of(message, self.kind, self._subscriptions)
        queue = self._queue_of_task(message)
        if queue:
            shown["queue"] = queue
            self.accesses.append(queue_access(self.kind, queue))
        elif message.DESCRIPTOR.name == "SignalRequest":
            # The run's queue is unknown, but the signal must keep its txn from counting as a read.
            self.accesses.append(no_key(self.kind))
        return shown

    def _fields_of(self, message: Any) -> list[tuple[Any, Any]]:
        """Return the fields that are set. In an administrative change, a default such as READ counts as set."""
        fields: list[tuple[Any, Any]] = message.ListFields()
        if self.kind == "admin":
            for field in message.DESCRIPTOR.fields:
                if field.type in (FieldDescriptor.TYPE_ENUM, FieldDescriptor.TYPE_BOOL) and not field.has_presence:
                    fields.append((field, getattr(message, field.name)))
        return fields

    def _queue_of_task(self, message: Any) -> str:
        """Return the queue of the task that the message names by id, or "" if there is none or it is not looked up."""
        if self._find_queue is None or message.DESCRIPTOR.name not in _WITH_TASK_ID:
            return ""
        is_from_worker = hasattr(message, "token")  # a worker sends its fencing token, and the id as it is stored
        is_exact = getattr(message, "is_exact", is_from_worker)
        return self._find_queue(message.id, is_exact)

    def _list_to_json(self, field: Any, values: Any) -> list[Any]:
        """Convert the values of a repeated field, until too many messages of the request have been described."""
        converted = []
        for value in self._truncate(values, MESSAGES_MAX):
            if self._message_count > MESSAGES_MAX:
                self.is_truncated = True
                break
            converted.append(self._to_json(field, value))
        return converted

    def _truncate(self, value: Any, length_max: int) -> Any:
        if len(value) > length_max:
            self.is_truncated = True
        return value[:length_max]

    def _to_json(self, field: Any, value: Any) -> Any:
        """Convert the value of a field to what the event's JSON has for it."""
        if field.message_type is not None:
            return self._describe(value)
        if isinstance(value, bytes):
            return self._truncate(value, TEXT_MAX).decode(errors="backslashreplace")
        if isinstance(value, str):
            return redact_urls(self._truncate(value, TEXT_MAX))
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return field.enum_type.values_by_number[value].name
        return f"{value:x}" if field.name in _HEX_FIELDS else value

    def _add_worker_accesses(self, registration: Any) -> None:
        """A worker receives the payloads of its queues, and a consumer the values of its subscription's keys."""
        queues = registration.queues[:MESSAGES_MAX] or ["default"]
        for queue in queues:
            self.accesses.append(queue_access("write", queue))
            self.accesses.append(queue_access("read", queue))
            if queue.startswith(SUBSCRIPTION_QUEUE):
                self._add_subscription(self._subscriptions.get(queue))

    def _add_subscription(self, subscription: Subscription | None) -> None:
        self.accesses += subscribed_keys(subscription)
        if subscription is not None:
            keys = Subscription(
                name=subscription.name,
                key=subscription.key,
                range_end=subscription.range_end,
                pattern=subscription.pattern,
            )
            self.fields.setdefault("subscriptions", []).append(self._describe(keys))


def _may_show(field: Any) -> bool:
    if field.name in _HIDDEN_FIELDS:
        return False
    if field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
        return field.name in _SHOWN_TEXT_FIELDS
    return True


def _is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
