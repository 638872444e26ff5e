"""Consumer groups: task queues that the cluster fills with the changes of subscribed keys.

    a key changes --> the leader finds it (services/topics/dispatch.py) --> TasksFeed --> a task --> a consumer

The queue's `source` has the subscribed keys and the offset (a Place) up to which their changes are enqueued. A dispatch
adds tasks and advances the offset atomically, and is refused unless it starts at the current offset. So each change
becomes exactly one task, even if the leader changes. The change itself stays in the history, and the task's id contains
its offset.
"""

import re
from typing import Final

from kvstore.common.offsets import END_OF_REVISION
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.store import EngineReader
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskSetSubscriptionRequest, TasksFeed
from kvstore.state.tasks.ledger.assignment import Ledger

# Subscription options that an update keeps unless the request sets them.
OPTIONS: Final = ("retries", "backoff_ms", "backoff_max_ms", "run_timeout_ms")
_OFFSET: Final = re.compile(r"/(\d{1,18})\.(\d{1,9})$", re.ASCII)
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
    return Place(revision=revision if request.only_new else max(request.from_revision - 1, 0), sub=END_OF_REVISION)


def options_of(source: Subscription) -> Subscription:
    """Return a Subscription that holds only those OPTIONS that are set in `source`."""
    found = Subscription()
    for option in OPTIONS:
        if source.HasField(option):
            setattr(found, option, getattr(source, option))
    return found


def updated(known: Subscription | None, wanted: Subscription) -> Subscription:
    """Return a copy of the subscription, updated with the keys and options that the request sets."""
    source = Subscription(name=wanted.name)
    if known is not None:
        source.CopyFrom(known)
    if wanted.key:
        if keys_of(wanted)[:3] != keys_of(source)[:3]:
            source.ClearField("checked")
        source.key, source.range_end, source.pattern = wanted.key, wanted.range_end, wanted.pattern
        source.kind = wanted.kind
    source.MergeFrom(options_of(wanted))
    for option in OPTIONS:
        if option.endswith("_ms") and not getattr(source, option):
            source.ClearField(option)  # older members do not store a zero, and all must store the same bytes
    return source


def replace_subscription(ledger: Ledger, request: TaskSetSubscriptionRequest, revision: int) -> None:
    """Create or replace a consumer group while the feature level is below LEVEL_DELIVERY. Raises KvError.

    `revision` is the current revision.
    """
    wanted = request.subscription
    known = ledger.sources.get(SUBSCRIPTION_QUEUE + request.subscription.name)
    if known is not None and request.keep:
        if keys_of(wanted) != keys_of(known):
            raise OTHER_KEYS.fresh()
        return
    wanted.place.CopyFrom(start_of(request, revision) if known is None or has_start(request) else known.place)
    wanted.id = ledger.next_number()
    ledger.set_source(SUBSCRIPTION_QUEUE + wanted.name, wanted)


def keys_of(source: Subscription) -> tuple[bytes, bytes, str, int]:
    return source.key, source.range_end, source.pattern, source.kind


def next_revision(offset: Place) -> int:
    """Return the revision of the first change after an offset."""
    return offset.revision + (offset.sub == END_OF_REVISION)


def advance_offset(ledger: Ledger, found: TasksFeed) -> Task:
    """Advance a consumer group's offset, and return the template for its new tasks. Raises KvError."""
    source = ledger.sources.get(found.queue)
    if source is None or source.id != found.id or source.place != found.after:
        raise OFFSET_ADVANCED.fresh()
    ledger.touch(found.queue)
    source.place.CopyFrom(found.place)
    source.missed_revision = found.missed_revision or source.missed_revision
    return message_template(source)


def message_template(source: Subscription) -> Task:
    """Return a template for the tasks of a subscription's messages. The template's id is the prefix of their ids."""
    return Task(
        id=f"{source.name}/{source.id}/",
        queue=SUBSCRIPTION_QUEUE + source.name,
        backoff_ms=source.backoff_ms,
        backoff_max_ms=source.backoff_max_ms,
        run_timeout_ms=source.run_timeout_ms,
        retries=source.retries if source.HasField("retries") else None,
    )


def message_key(store: EngineReader, task: Task) -> bytes:
    """Return a message's full key, read from its event. The task's payload holds only the start of a long key."""
    offset = message_offset(task.id)
    event = None if offset is None else store.get(schema.event_row(*offset))
    return task.payload if event is None else event_key(event)


def message_offset(id_: str) -> tuple[int, int] | None:
    """Return the offset in the id of a message, or None if the task is not a message."""
    found = _OFFSET.search(id_)
    return None if found is None else (int(found[1]), int(found[2]))
