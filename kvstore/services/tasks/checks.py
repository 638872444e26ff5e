"""Validates task requests and fills in their defaults, so that every member applies the same values.

The checks also change the request: they clear the fields that only the cluster may set, and shorten long texts. In a
group, the *final task* has `waits_for`, and runs after the other tasks, which name it in `then`.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import (
    CAPACITY_MAX,
    DROPPED_MAX,
    ERROR_LENGTH_MAX,
    FUNCTION_BYTES_MAX,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    NAME_BYTES_MAX,
    PROGRESS_LENGTH_MAX,
    STATUS_BYTES_MAX,
    asked_id,
    handler_problem,
    is_record,
    new_id,
    shorten,
)
from kvstore.common.transactions import TASKS_MAX, AnyTxn, txn_of
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import (
    JournalEntry,
    Task,
    TaskCancelRequest,
    TaskCompleteManyRequest,
    TaskCompleteRequest,
    TaskDeleteScheduleRequest,
    TaskFailRequest,
    TaskHeader,
    TaskRetryRequest,
    TaskSchedule,
    TaskSetQueueRequest,
    TaskSubmitRequest,
    TaskWorkRequest,
)
from kvstore.state.checks import check_all_ops, check_txn
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.groups import is_in_group

DEFAULT_QUEUE: Final = "default"
# The limit for the id of an existing task. Ids that the cluster generates can be longer than those of clients.
ANY_ID_BYTES_MAX: Final = 256
GROUP_MAX: Final = 100_000  # tasks in one group
SCHEDULE_NAME_BYTES_MAX: Final = 100  # below NAME_BYTES_MAX, since a time is appended to form a task id
QUEUES_MAX: Final = 64  # queues that one worker may serve
RATE_MIN: Final = 0.001  # the lowest rate limit of a queue, in task starts per second
RATE_MAX: Final = 1_000_000
FOLLOWING_MAX: Final = 10_000  # maximum number of follow-up tasks that one CompleteMany may submit

_TIME_FIELDS: Final = (
    "delay_ms",
    "backoff_ms",
    "backoff_max_ms",
    "run_timeout_ms",
    "heartbeat_timeout_ms",
    "start_timeout_ms",
    "keep_ms",
    "start_time_ms",
    "deadline_ms",
)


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


def fill_in(tasks: Sequence[Task]) -> None:
    """Validate new tasks and fill in their defaults. Raises KvError."""
    if len(tasks) > TASKS_MAX:
        raise bad_request(f"{len(tasks)} tasks in one request; at most {TASKS_MAX} are allowed")
    for task in tasks:
        _fill_in_task(task)
    if len(tasks) > 1 and len({task.id for task in tasks}) < len(tasks):
        raise bad_request("two tasks of one request have the same id")


def _fill_in_task(task: Task) -> None:
    id_ = task.id
    queue = task.queue
    if not id_:
        id_ = task.id = new_id()
    check_name("a task's id", id_)
    if queue:
        check_name("the name of a queue", queue)
        if is_subscription(queue):
            raise bad_request(f"tasks cannot be submitted to {queue}, which is the queue of a subscription")
    else:
        task.queue = DEFAULT_QUEUE
    if id_.startswith(QUALIFIED_ID):
        raise bad_request(f"ids that begin with {QUALIFIED_ID} are reserved for the cluster")
    check_size("a task's name", task.name, FUNCTION_BYTES_MAX)
    task.DiscardUnknownFields()

    # Most tasks have no options, and counting the fields is faster than reading each of them.
    plain_fields = 2  # the id and the queue are always set
    if task.name:
        plain_fields += 1
    if task.payload:
        plain_fields += 1
    if len(task.ListFields()) > plain_fields:
        _sanitize_options(task)


def _sanitize_options(task: Task) -> None:
    check_id(task.then)
    # Only the cluster sets these fields.
    task.ClearField("order")
    task.ClearField("failure")
    task.ClearField("parent")
    task.submitted = 0

    if task.headers:
        _check_headers("headers", task.headers)
    if task.trace_context:
        _check_headers("trace context", task.trace_context)
    if task.HasField("on_failure"):
        if problem := handler_problem(task.on_failure):
            raise bad_request(problem)
        _fill_in_task(task.on_failure)
        task.on_failure.id = ""  # the handler gets its id when the task fails
    _check_group_options(task)

    if task.priority > 255:
        raise bad_request(f"a priority must be 0 to 255, not {task.priority}")
    for name in _TIME_FIELDS:
        if not 0 <= getattr(task, name) <= DURATION_MS_MAX:
            raise bad_request(f"{name} is {getattr(task, name)}: it must be from 0 to 100 years")


def _check_group_options(task: Task) -> None:
    is_outermost_final = task.waits_for > 0 and not task.then
    if task.allow_failures and not is_outermost_final:
        raise bad_request("allow_failures is only for the final task of a group, which cannot belong to another group")
    if task.unique_key:
        check_name("a unique key", task.unique_key)
        if is_in_group(task):
            raise bad_request(
                "a task of a group cannot have a unique key: if it were skipped, the group would never complete"
            )
    if task.then == task.id:
        raise bad_request(f"the task {task.id} cannot wait for itself")
    if task.waits_for > GROUP_MAX:
        raise bad_request(f"a task can wait for at most {GROUP_MAX} others, not {task.waits_for}")


def _check_headers(what: str, headers: Sequence[TaskHeader]) -> None:
    # The slice bounds the work for a request with far too many headers.
    size = sum([len(header.name.encode()) + len(header.value.encode()) for header in headers[: HEADERS_MAX + 1]])
    if len(headers) > HEADERS_MAX or size > HEADER_BYTES_MAX:
        raise bad_request(f"a task's {what} can have at most {HEADERS_MAX} entries with {HEADER_BYTES_MAX} bytes")
    if len({header.name for header in headers if header.name}) < len(headers):
        raise bad_request(f"the names in a task's {what} must be distinct and not empty")


def fill_in_schedule(schedule: TaskSchedule) -> None:
    """Validate a schedule and fill in its defaults. Raises KvError."""
    schedule.DiscardUnknownFields()
    check_name("the name of a schedule", schedule.name)
    if schedule.name.startswith(QUALIFIED_ID):  # the ids of its tasks begin with its name
        raise bad_request(f"the name of a schedule may not begin with {QUALIFIED_ID}")
    if len(schedule.name.encode()) > SCHEDULE_NAME_BYTES_MAX:
        raise bad_request(f"the name of a schedule must have at most {SCHEDULE_NAME_BYTES_MAX} bytes")
    if schedule.every_ms > DURATION_MS_MAX:
        raise bad_request(f"every_ms is {schedule.every_ms}: it must be at most 100 years")

    # Only the cluster sets these fields.
    schedule.next_ms = 0
    schedule.last_id = ""
    schedule.skipped = 0
    schedule.owner = ""
    schedule.qualified_name = ""
    schedule.creator = ""

    task = schedule.task
    if task.id or task.unique_key or task.start_time_ms or is_in_group(task):
        raise bad_request("the task of a schedule cannot have an id, a unique key, a start time or a group")
    fill_in([task])
    task.id = ""  # `fill_in` has generated an id, but each run of the schedule gets its own id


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


def check_submit(max_ops: int, request: TaskSubmitRequest) -> None:
    tasks = request.tasks[:]
    # A later part of a large group may be empty: it asks the cluster to create the next stored tasks.
    if not (tasks or request.part.offset):
        raise bad_request("the request has no task; use KV.Txn to change only keys")
    fill_in(tasks)
    _check_txn(max_ops, request)
    if request.HasField("part"):
        _check_part(request)


def _check_txn(max_ops: int, request: TaskSubmitRequest | TaskCompleteRequest) -> None:
    if request.HasField("txn"):
        if request.HasField("keys_txn"):
            raise bad_request("give either txn or keys_txn")
        check_txn(request.txn, max_ops)
    elif request.HasField("keys_txn"):
        check_txn(request.keys_txn, max_ops)


def _check_part(request: TaskSubmitRequest) -> None:
    """Validate one part of a group that is too large for one request. The first part has the offset 0."""
    check_name("part.group", request.part.group)
    members = list(request.tasks)
    if not request.part.offset:
        final = members.pop(0)
        if not final.waits_for or final.then:
            raise bad_request("the first part of a group must begin with its final task, which is in no other group")
    if txns_of(request) or any(task.waits_for or task.unique_key for task in members):
        raise bad_request("a part of a group cannot have a transaction, a unique key or another group's final task")


def check_complete(max_ops: int, request: TaskCompleteRequest) -> None:
    check_id(request.id)
    if request.tasks:
        fill_in(request.tasks)
    _check_txn(max_ops, request)
    if request.HasField("checkpoint"):
        _sanitize_checkpoint(request)


def _sanitize_checkpoint(request: TaskCompleteRequest) -> None:
    """Validate a checkpoint, which appends an entry to the journal of a workflow run, or drops entries."""
    checkpoint = request.checkpoint
    entry = request.checkpoint.entry
    if not checkpoint.HasField("entry"):
        if len(checkpoint.drop) > DROPPED_MAX or request.tasks or txns_of(request):
            raise bad_request(f"a checkpoint without an entry can only drop up to {DROPPED_MAX} entries")
        return

    if checkpoint.drop or not is_record(entry):
        raise bad_request("a checkpoint can either drop entries, or append one of a kind that workers write")
    if entry.kind == JournalEntry.CHILD and len(request.tasks) != 1:
        raise bad_request("an entry of the kind CHILD needs exactly one task")
    check_name("the key of a journal entry", entry.key)
    check_size("the name of a journal entry", entry.name, FUNCTION_BYTES_MAX)
    if checkpoint.is_status:
        check_size("the status of a run", entry.data, STATUS_BYTES_MAX)
    if not 0 <= entry.wait_ms <= DURATION_MS_MAX:
        raise bad_request(f"wait_ms is {entry.wait_ms}: it must be from 0 to 100 years")

    entry.DiscardUnknownFields()
    entry.error = shorten(entry.error, ERROR_LENGTH_MAX)
    entry.user = ""


def check_complete_many(max_ops: int, request: TaskCompleteManyRequest) -> None:
    attempts = request.attempts[:]
    if not 0 < len(attempts) <= TASKS_MAX:
        raise bad_request(f"a request must complete 1 to {TASKS_MAX} attempts, not {len(attempts)}")
    longest_id = max([attempt.id.encode() for attempt in attempts], key=len)
    check_size("a task's id", longest_id, ANY_ID_BYTES_MAX)

    # Most attempts have only a result, and need no further check.
    writing_attempts: list[TaskCompleteRequest] = []
    txns: list[AnyTxn] = []
    for attempt in attempts:
        if attempt.HasField("txn") or attempt.HasField("keys_txn"):
            writing_attempts.append(attempt)
            txns += txns_of(attempt)
        elif attempt.tasks or attempt.HasField("checkpoint"):
            writing_attempts.append(attempt)

    check_all_ops(txns, max_ops)
    new_task_count = sum([len(attempt.tasks) for attempt in writing_attempts])
    if new_task_count > FOLLOWING_MAX:
        raise bad_request(f"these attempts submit {new_task_count} tasks; at most {FOLLOWING_MAX} are allowed")
    if any(attempt.checkpoint.drop for attempt in writing_attempts):
        raise bad_request("a checkpoint that drops entries needs a call of Complete to itself")
    if request.is_ack and (writing_attempts or any(attempt.result for attempt in attempts)):
        raise bad_request("with is_ack, attempts cannot have a result, a transaction, tasks or a checkpoint")
    for attempt in writing_attempts:
        check_complete(max_ops, attempt)


def check_task_reference(request: TaskFailRequest | TaskCancelRequest | TaskRetryRequest) -> None:
    check_id(request.id)
    # Shorten long texts here, because apply would truncate them without marking that something is missing.
    if isinstance(request, TaskFailRequest):
        request.error = shorten(request.error, ERROR_LENGTH_MAX)
        if request.suspension.reason:
            request.suspension.reason = shorten(request.suspension.reason, PROGRESS_LENGTH_MAX)


def check_set_queue(ledger: Ledger, request: TaskSetQueueRequest) -> None:
    check_name("the name of a queue", request.name)
    if request.rate and not RATE_MIN <= request.rate <= RATE_MAX:
        raise bad_request(f"a rate must be {RATE_MIN} to {RATE_MAX} starts per second, or 0, not {request.rate}")
    source = ledger.subscriptions.get(request.name)
    is_ordered = source is not None and source.is_ordered
    sets_limit = bool(request.rate or request.concurrency)
    if is_ordered and sets_limit:
        raise bad_request("an ordered subscription can be paused, but cannot have a limit on its rate or concurrency")


def check_delete_schedule(request: TaskDeleteScheduleRequest) -> None:
    check_size("the name of a schedule", asked_id(request.name), NAME_BYTES_MAX)
    check_size("the qualified name of a schedule", request.name, ANY_ID_BYTES_MAX)
    check_size("the name of an app", request.owner, NAME_BYTES_MAX)


def txns_of(request: Any) -> list[AnyTxn]:
    """Return the transactions on keys that a task request carries."""
    requests = [request]
    if isinstance(request, TaskCompleteManyRequest) and not request.is_ack:
        requests = [
            attempt for attempt in request.attempts[:] if attempt.HasField("txn") or attempt.HasField("keys_txn")
        ]
    return [txn for txn in map(txn_of, requests) if txn is not None]
