"""What an audit event says about a request: its loggable fields, the keys that it accesses, and its kind.

For example, a txn that only gets the key a is described like this, although KV/Txn is a method of the kind "write":

    fields     {"success": [{"request_range": {"key": "a"}}]}
    accesses   a read of the key a
    kind       "read"

The kinds are "read", "write", "admin", "login" and "status".
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, final

from google.protobuf.message import DecodeError, Message

from kvstore.audit_log.fields import Renderer
from kvstore.common.accesses import MESSAGES_MAX, Access, accesses_of, no_key, queue_access, subscribed_keys
from kvstore.common.reserved import BACKUP_QUEUE, QUEUE_KEYS, SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import Subscription

TEXT_MAX: Final = 1024  # bytes of a key, or characters of a name

_REQUESTS_WITH_TASK_ID: Final = frozenset(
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
_BACKUP_QUEUE_KEY: Final = QUEUE_KEYS + BACKUP_QUEUE.encode()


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
        find_queue: returns the queue of a task, given its id and whether that is exactly the stored id; "" if unknown.
        """
        self._find_queue = find_queue
        self._subscriptions = subscriptions or {}
        self._renderer = Renderer(TEXT_MAX, shows_defaults=kind == "admin")
        self._method_kind = kind
        self.kind = kind  # the request's own kind, once its content is known
        self.fields: dict[str, Any] = {}
        self.accesses: list[Access] = []

        if message_type is None or kind == "login":  # the name in a login may be a mistyped password
            return
        try:
            message = message_type.FromString(request)
        except DecodeError:
            return

        self.fields = self._describe(message)
        if message.DESCRIPTOR.name == "TaskWorkRequest":
            self._add_worker_accesses(message)
        self.kind = self._refined_kind(message.DESCRIPTOR.name)

    @property
    def is_truncated(self) -> bool:
        """Whether the request is too large to be described completely."""
        return self._renderer.is_truncated

    # Fields and accesses

    def _describe(self, message: Message) -> dict[str, Any]:
        """Return the loggable fields of a message, and add the accesses of it and of its nested messages."""
        fields = self._renderer.render(message)
        # These are the message and all messages in it. Their dicts are parts of `fields`, so additions show there.
        rendered_messages = self._renderer.take_rendered()
        for rendered in rendered_messages:
            self.accesses += accesses_of(rendered.message, self._method_kind, self._subscriptions)
            if rendered.message.DESCRIPTOR.name in _REQUESTS_WITH_TASK_ID:
                self._add_queue_of_task(rendered.message, rendered.fields)
        return fields

    def _add_queue_of_task(self, message: Any, fields: dict[str, Any]) -> None:
        """Add the queue of the task that the message names by id, to its fields and to the accesses."""
        queue = "" if self._find_queue is None else self._find_queue(message.id, _has_exact_id(message))
        if queue:
            fields["queue"] = queue
            self.accesses.append(queue_access(self._method_kind, queue))
        elif message.DESCRIPTOR.name == "SignalRequest":
            # The run's queue is unknown, but a signal writes. A txn with no writing access would count as a read.
            self.accesses.append(no_key(self._method_kind))

    def _add_worker_accesses(self, registration: Any) -> None:
        """A worker receives the payloads of its queues, and a consumer the values of its subscription's keys."""
        queues = registration.queues[:MESSAGES_MAX] or ["default"]  # describing more would block the event loop
        for queue in queues:
            self.accesses.append(queue_access("write", queue))  # claiming a task changes its queue
            self.accesses.append(queue_access("read", queue))
            if queue.startswith(SUBSCRIPTION_QUEUE):
                self._add_subscription(self._subscriptions.get(queue))

    def _add_subscription(self, subscription: Subscription | None) -> None:
        """Add a read of the subscription's keys, and log which keys those are. None is an unknown subscription."""
        self.accesses += subscribed_keys(subscription)
        if subscription is not None:
            name_and_keys = Subscription(
                name=subscription.name,
                key=subscription.key,
                range_end=subscription.range_end,
                pattern=subscription.pattern,
            )
            self.fields.setdefault("subscriptions", []).append(self._describe(name_and_keys))

    # The kind

    def _refined_kind(self, type_name: str) -> str:
        # A truncated request may write in the part that was not described.
        if not self.is_truncated and self._only_reads(type_name):
            return "read"
        # A task in the backup queue takes a backup, which is an administrative act.
        if self._method_kind == "write" and any(access.low == _BACKUP_QUEUE_KEY for access in self.accesses):
            return "admin"
        return self._method_kind

    def _only_reads(self, type_name: str) -> bool:
        if type_name.endswith("TxnRequest"):
            return all(access.kind == "read" for access in self.accesses)
        if type_name == "HistoryBudgetRequest":
            return not self.fields  # a request that sets nothing queries the retention policy
        return self.fields.get("action") == "GET"  # an AlarmRequest that lists the alarms


def _has_exact_id(message: Any) -> bool:
    """Whether the message has its task's id exactly as it is stored."""
    if hasattr(message, "is_exact"):
        return bool(message.is_exact)
    return hasattr(message, "token")  # only workers send a fencing token, and they know the stored id
