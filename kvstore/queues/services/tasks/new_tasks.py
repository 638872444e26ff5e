"""Prepares new tasks and schedules for the log, so that every member applies the same values.

To *prepare* is to validate, to fill in defaults, and to clear the fields that only the cluster may set. For example,
Task(name="send") becomes Task(name="send", queue="default", id=<a new id>). An invalid task raises KvError.

In a group, the *final task* has `waits_for`, and runs after the other tasks, which name it in `then`.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.task_rules import (
    DEFAULT_QUEUE,
    FUNCTION_BYTES_MAX,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    handler_problem,
    new_id,
)
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.transactions import TASKS_MAX
from kvstore.pb.tasks_pb2 import (
    Task,
    TaskHeader,
    TaskLimits,
    TaskSchedule,
)
from kvstore.queues.services.tasks.checks import bad_request, check_id, check_name, check_size
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.groups import is_in_group

GROUP_MAX: Final = 100_000  # tasks in one group
SCHEDULE_NAME_BYTES_MAX: Final = 100  # below NAME_BYTES_MAX, since a time is appended to form a task id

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
    "debounce_max_ms",
)


def prepare_tasks(tasks: Sequence[Task]) -> None:
    """Validate new tasks and fill in their defaults. Raises KvError."""
    if len(tasks) > TASKS_MAX:
        raise bad_request(f"{len(tasks)} tasks in one request; at most {TASKS_MAX} are allowed")
    for task in tasks:
        _prepare_task(task)
    if len(tasks) > 1 and len({task.id for task in tasks}) < len(tasks):
        raise bad_request("two tasks of one request have the same id")


def _prepare_task(task: Task) -> None:
    id_ = task.id
    if not id_:
        id_ = task.id = new_id()
    check_name("a task's id", id_)

    queue = task.queue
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
    has_options = len(task.ListFields()) > plain_fields
    if has_options:
        _prepare_options(task)


def _prepare_options(task: Task) -> None:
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
        _prepare_task(task.on_failure)
        task.on_failure.id = ""  # the handler gets its id when the task fails
    _check_relations(task)
    _check_key_and_debounce(task)

    if task.priority > 255:
        raise bad_request(f"a priority must be 0 to 255, not {task.priority}")
    _check_times(task, _TIME_FIELDS)


def prepare_limits(supplied: Sequence[TaskLimits]) -> None:
    """Validate the options that a worker supplies for its attempts. Raises KvError."""
    for limits in supplied:
        limits.DiscardUnknownFields()
        _check_times(limits, ("run_timeout_ms", "heartbeat_timeout_ms"))


def _check_times(options: Task | TaskLimits, names: Sequence[str]) -> None:
    for name in names:
        if not 0 <= getattr(options, name) <= DURATION_MS_MAX:
            raise bad_request(f"{name} is {getattr(options, name)}: it must be from 0 to 100 years")


def _check_relations(task: Task) -> None:
    """Check the options that relate a task to others: its group and its unique key."""
    is_outermost_final = task.waits_for > 0 and not task.then
    if task.allow_failures and not is_outermost_final:
        raise bad_request("allow_failures is only for the final task of a group, which cannot belong to another group")
    if task.unique_key:
        _check_unique_key(task)
    if task.then == task.id:
        raise bad_request(f"the task {task.id} cannot wait for itself")
    if task.waits_for > GROUP_MAX:
        raise bad_request(f"a task can wait for at most {GROUP_MAX} others, not {task.waits_for}")


def _check_key_and_debounce(task: Task) -> None:
    if task.key:
        check_name("a task's key", task.key)
    if task.debounce and not task.unique_key:
        raise bad_request("debounce needs a unique key, which tells which tasks are duplicates")
    if task.debounce_max_ms and not task.debounce:
        raise bad_request("debounce_max needs debounce")


def _check_unique_key(task: Task) -> None:
    check_name("a unique key", task.unique_key)
    if is_in_group(task):
        raise bad_request(
            "a task of a group cannot have a unique key: if it were skipped, the group would never complete"
        )


def _check_headers(what: str, headers: Sequence[TaskHeader]) -> None:
    # The slice bounds the work for a request with far too many headers.
    size = sum([len(header.name.encode()) + len(header.value.encode()) for header in headers[: HEADERS_MAX + 1]])
    if len(headers) > HEADERS_MAX or size > HEADER_BYTES_MAX:
        raise bad_request(f"a task's {what} can have at most {HEADERS_MAX} entries with {HEADER_BYTES_MAX} bytes")
    if len({header.name for header in headers if header.name}) < len(headers):
        raise bad_request(f"the names in a task's {what} must be distinct and not empty")


def prepare_schedule(schedule: TaskSchedule) -> None:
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
    prepare_tasks([task])
    task.id = ""  # `prepare_tasks` has generated an id, but each run of the schedule gets its own id
