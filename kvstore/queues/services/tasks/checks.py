"""Validates names and sizes, and the requests about workers, queues and existing tasks.

A `check_` function only raises KvError. A `prepare_` function also changes the request, before it goes into the log.
New tasks are validated in new_tasks.py, and the requests that carry them in write_requests.py.
"""

from typing import Final

from kvstore.common.queues.task_rules import (
    CAPACITY_MAX,
    ERROR_LENGTH_MAX,
    NAME_BYTES_MAX,
    PROGRESS_LENGTH_MAX,
    asked_id,
    shorten,
)
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import (
    TaskCancelRequest,
    TaskDeleteScheduleRequest,
    TaskFailRequest,
    TaskRetryRequest,
    TaskSetQueueRequest,
    TaskWorkRequest,
)
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription

# The limit for the id of an existing task. Ids that the cluster generates can be longer than those of clients.
ANY_ID_BYTES_MAX: Final = 256
QUEUES_MAX: Final = 64  # queues that one worker may serve
RATE_MIN: Final = 0.001  # the lowest rate limit of a queue, in task starts per second
RATE_MAX: Final = 1_000_000


def bad_request(text: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, f"kvstore: {text}")


def check_name(what: str, name: str) -> None:
    if not name or len(name.encode()) > NAME_BYTES_MAX or not name.isprintable():
        raise bad_request(
            f"{what} must be 1 to {NAME_BYTES_MAX} bytes of printable text, not {name[:NAME_BYTES_MAX]!r}"
        )


def check_size(what: str, value: str | bytes, bytes_max: int) -> None:
    size = len(value.encode() if isinstance(value, str) else value)
    if size > bytes_max:
        raise bad_request(f"{what} has {size} bytes; at most {bytes_max} are allowed")


def check_id(id_: str) -> None:
    """Check the id with which a request names an existing task."""
    check_size("a task's id", id_, ANY_ID_BYTES_MAX)


def check_work(request: TaskWorkRequest) -> None:
    """Validate a worker's registration. Raises KvError."""
    if not request.worker:
        raise bad_request("a worker is identified by its lease: grant one first, and keep it alive")
    if len(request.queues) > QUEUES_MAX:
        raise bad_request(f"{len(request.queues)} queues; a worker can serve at most {QUEUES_MAX}")
    if request.capacity > CAPACITY_MAX:
        raise bad_request(f"a capacity of {request.capacity}; a worker can hold at most {CAPACITY_MAX} tasks")
    for name in request.queues:
        check_name("the name of a queue", name)


def check_task_reference(request: TaskCancelRequest | TaskRetryRequest) -> None:
    check_id(request.id)


def prepare_fail(request: TaskFailRequest) -> None:
    check_id(request.id)
    # Shorten long texts here, because apply would truncate them without marking that something is missing.
    request.error = shorten(request.error, ERROR_LENGTH_MAX)
    if request.suspension.reason:
        request.suspension.reason = shorten(request.suspension.reason, PROGRESS_LENGTH_MAX)


def check_set_queue(request: TaskSetQueueRequest) -> None:
    check_name("the name of a queue", request.name)
    if request.rate and not RATE_MIN <= request.rate <= RATE_MAX:
        raise bad_request(f"a rate must be {RATE_MIN} to {RATE_MAX} starts per second, or 0, not {request.rate}")
    if request.key_concurrency and is_subscription(request.name):
        raise bad_request("a subscription cannot have key_concurrency: it delivers one message of a key at a time")


def check_queue_takes_limits(ledger: Ledger, request: TaskSetQueueRequest) -> None:
    subscription = ledger.subscriptions.get(request.name)
    is_ordered = subscription is not None and subscription.is_ordered
    sets_limit = bool(request.rate or request.concurrency)
    if is_ordered and sets_limit:
        raise bad_request("an ordered subscription can be paused, but cannot have a limit on its rate or concurrency")


def check_delete_schedule(request: TaskDeleteScheduleRequest) -> None:
    # A name that several queues use may be *qualified* with one of them, as in kvstore/id/QUEUE_HASH/nightly.
    unqualified_name = asked_id(request.name)
    check_size("the name of a schedule", unqualified_name, NAME_BYTES_MAX)
    check_size("the qualified name of a schedule", request.name, ANY_ID_BYTES_MAX)
    check_size("the name of an app", request.owner, NAME_BYTES_MAX)
