"""Subscriptions that many readers share: queues of tasks that the cluster fills itself.

    a key changes --> the leader finds it (queues/dispatch.py) --> feed --> a task: whose turn it is, who reads it

Its queue has a `source`: which keys, and the place up to which their changes are in the queue. A feed adds tasks and
moves the place in one step, and does nothing unless the subscription is at the place where the feed begins: so each
change becomes one task, whoever leads. The change itself stays in the history, and its task names the place.
"""

import re
from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, field
from kvstore.mvcc.history.changes import about
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.store import EngineReader
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskSetSubscriptionRequest, TasksFeed
from kvstore.state.queues.assignment import Ledger

END_OF_REVISION: Final = 2**32 - 1  # no change of a revision has a later place
_PLACE: Final = re.compile(r"/(\d{1,18})\.(\d{1,9})$", re.ASCII)
FORGET_MS: Final = 60_000  # after the end of a change that was read: until then, whoever says so again is told the same

NO_SUBSCRIPTION: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such subscription")
OTHER_KEYS: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: the subscription of this name reads other keys; delete it or take another name"
)
ELSEWHERE: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: the subscription is at another place by now")


def is_subscription(queue: str) -> bool:
    return queue.startswith(SUBSCRIPTION_QUEUE)


def set_subscription(ledger: Ledger, request: TaskSetSubscriptionRequest, revision: int) -> None:
    """revision: the newest one. Raises KvError."""
    wanted, known = request.subscription, ledger.sources.get(SUBSCRIPTION_QUEUE + request.subscription.name)
    if known is not None and request.keep:
        if _keys(wanted) != _keys(known):
            raise OTHER_KEYS.fresh()
        return
    if known is None or request.only_new or request.HasField("from_revision"):
        before = revision if request.only_new else max(request.from_revision - 1, 0)
        wanted.place.CopyFrom(Place(revision=before, sub=END_OF_REVISION))
    else:
        wanted.place.CopyFrom(known.place)
    wanted.id = ledger.next_number()
    ledger.set_source(SUBSCRIPTION_QUEUE + wanted.name, wanted)


def _keys(source: Subscription) -> tuple[bytes, bytes, str, int]:
    return source.key, source.range_end, source.pattern, source.kind


def next_revision(place: Place) -> int:
    """Of the first change behind a place."""
    return place.revision + (place.sub == END_OF_REVISION)


def delete_subscription(ledger: Ledger, name: str) -> None:
    """What is in its queue stays. Raises KvError."""
    if SUBSCRIPTION_QUEUE + name not in ledger.sources:
        raise NO_SUBSCRIPTION.fresh()
    ledger.set_source(SUBSCRIPTION_QUEUE + name, None)


def take_feed(ledger: Ledger, found: TasksFeed) -> Task:
    """Moves the place. Returns what the tasks have in common; its id is how theirs begin. Raises KvError."""
    source = ledger.sources.get(found.queue)
    if source is None or source.id != found.id or source.place != found.after:
        raise ELSEWHERE.fresh()
    ledger.touch(found.queue)
    source.place.CopyFrom(found.place)
    source.missed_revision = found.missed_revision or source.missed_revision
    return Task(
        id=f"{source.name}/{source.id}/",
        queue=found.queue,
        backoff_ms=source.backoff_ms,
        backoff_max_ms=source.backoff_max_ms,
        run_timeout_ms=source.run_timeout_ms,
        retries=source.retries if source.HasField("retries") else None,
    )


def read_change(store: EngineReader, records: Records, id_: str) -> bytes | None:
    """The encoded Change of a task. None: the history has forgotten it, or the task is another one."""
    place = _place_of(id_)
    if place is None:
        return None
    event = store.get(schema.event_row(*place))
    return None if event is None else field(b"\x0a", event) + about(records, *place).SerializeToString()


def message_key(store: EngineReader, task: Task) -> bytes:
    """The key whose change a subscription's task is. The task itself has only the beginning of a long key."""
    place = _place_of(task.id)
    event = None if place is None else store.get(schema.event_row(*place))
    return task.payload if event is None else event_key(event)


def _place_of(id_: str) -> tuple[int, int] | None:
    found = _PLACE.search(id_)
    return None if found is None else (int(found[1]), int(found[2]))
