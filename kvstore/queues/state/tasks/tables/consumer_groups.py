"""Consumer groups: task queues that the cluster fills with the changes of subscribed keys.

    a key changes --> the leader finds it (services/topics/dispatch.py) --> TasksFeed --> a task --> a consumer

The subscription has the subscribed keys and the offset (a Place) up to which their changes are enqueued. A dispatch
adds tasks and advances the offset atomically, and is refused unless it starts at the current offset. So each change
becomes exactly one task, even if the leader changes. The change itself stays in the history, and the task's id contains
its offset. Without a task's rows for each message, a group would be a fifth to a quarter faster, but could not deliver
a message again, and would need a new store format.

An offset is a revision and a position within it (`sub`). END_OF_REVISION is the position after all its changes.
"""

import re
from typing import Final

from kvstore.common.queues.offsets import END_OF_REVISION
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskSetSubscriptionRequest, TasksFeed
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.tables.message_copies import read_copy
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.store import EngineReader

# Subscription options that an update keeps unless the request sets them.
OPTIONS: Final = ("retries", "backoff_ms", "backoff_max_ms", "run_timeout_ms")
_OFFSET: Final = re.compile(r"/(\d{1,18})\.(\d{1,9})$", re.ASCII)  # the end of a message's id, as in "mail/7/1042.0"
KEEP_MESSAGE_MS: Final = 60_000  # how long a completed message is kept, so that repeating the completion is idempotent

NO_SUBSCRIPTION: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such subscription")
OTHER_KEYS: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: a subscription with this name reads other keys; delete it or use another name",
)
OFFSET_ADVANCED: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: subscription offset has already advanced")


def is_subscription(queue: str) -> bool:
    return queue.startswith(SUBSCRIPTION_QUEUE)


def has_start(request: TaskSetSubscriptionRequest) -> bool:
    return request.only_new or request.HasField("from_revision")


def start_of(request: TaskSetSubscriptionRequest, revision: int) -> Place:
    """Return the offset at which a request starts a subscription. `revision` is the current revision."""
    if request.only_new:
        return Place(revision=revision, sub=END_OF_REVISION)
    return Place(revision=max(request.from_revision - 1, 0), sub=END_OF_REVISION)


def options_of(subscription: Subscription) -> Subscription:
    """Return a Subscription that holds only those OPTIONS that are set in `subscription`."""
    options = Subscription()
    for option in OPTIONS:
        if subscription.HasField(option):
            setattr(options, option, getattr(subscription, option))
    return options


def updated(existing: Subscription | None, requested: Subscription) -> Subscription:
    """Return a copy of the subscription, updated with the keys and options that the request sets."""
    subscription = Subscription(name=requested.name)
    if existing is not None:
        subscription.CopyFrom(existing)

    if requested.key:
        old_keys = (subscription.key, subscription.range_end, subscription.pattern)
        new_keys = (requested.key, requested.range_end, requested.pattern)
        if new_keys != old_keys:
            subscription.ClearField("checked")  # the leader's last scan for unread messages was for the old keys
        subscription.key, subscription.range_end, subscription.pattern = new_keys
        subscription.kind = requested.kind

    subscription.MergeFrom(options_of(requested))
    for option in OPTIONS:
        if option.endswith("_ms") and not getattr(subscription, option):
            subscription.ClearField(option)  # older members do not store a zero, and all must store the same bytes
    return subscription


def keys_of(subscription: Subscription) -> tuple[bytes, bytes, str, int]:
    return subscription.key, subscription.range_end, subscription.pattern, subscription.kind


def next_revision(offset: Place) -> int:
    """Return the revision of the first change after an offset."""
    if offset.sub == END_OF_REVISION:
        return offset.revision + 1
    return offset.revision


def advance_offset(ledger: Ledger, dispatch: TasksFeed) -> Subscription:
    """Advance a consumer group's offset, and return its definition. Raises KvError."""
    subscription = ledger.subscriptions.get(dispatch.queue)
    if subscription is None or subscription.id != dispatch.id or subscription.place != dispatch.after:
        raise OFFSET_ADVANCED.fresh()
    ledger.edit_queue(dispatch.queue)
    subscription.place.CopyFrom(dispatch.place)
    if dispatch.missed_revision:
        subscription.missed_revision = dispatch.missed_revision
    return subscription


def message_template(subscription: Subscription) -> Task:
    """Return a template for the tasks of a subscription's messages. The template's id is the prefix of their ids."""
    return Task(
        id=f"{subscription.name}/{subscription.id}/",
        queue=SUBSCRIPTION_QUEUE + subscription.name,
        backoff_ms=subscription.backoff_ms,
        backoff_max_ms=subscription.backoff_max_ms,
        run_timeout_ms=subscription.run_timeout_ms,
        retries=subscription.retries if subscription.HasField("retries") else None,
    )


def message_key(store: EngineReader, task: Task) -> bytes:
    """Return a message's full key, from its event or its copy. The payload holds only the start of a long key."""
    offset = message_offset(task.id)
    if offset is None:
        return task.payload
    event = store.get(schema.event_row(*offset))
    if event is not None:
        return event_key(event)
    copy = read_copy(store, task.id)
    return task.payload if copy is None else copy.event.kv.key


def message_offset(id_: str) -> tuple[int, int] | None:
    """Return the offset in the id of a message, or None if the task is not a message."""
    match = _OFFSET.search(id_)
    if match is None:
        return None
    return int(match[1]), int(match[2])
