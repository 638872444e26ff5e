"""The options of tasks, and their conversion to the fields of a `Task`."""

import math
import re
from collections.abc import Callable, Mapping
from copy import copy
from datetime import datetime
from difflib import get_close_matches
from operator import index
from typing import Any, Final, TypedDict

from kvstore.client.durations import Duration, InvalidOption, duration_ms, time_ms
from kvstore.client.task_ids import is_chosen
from kvstore.common.queues.task_rules import (
    FUNCTION_BYTES_MAX,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    NAME_BYTES_MAX,
    handler_problem,
)
from kvstore.common.reserved import QUALIFIED_ID, SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import Task, TaskHeader


class TaskOptions(TypedDict, total=False):
    """The options of `App.task` and `TaskFunction.using`. A duration is a number of seconds or a `timedelta`.

    An option that cannot work raises `InvalidOption` where it is given. A `backoff`, `backoff_max` or `keep` of 0 is
    sent as one millisecond. A `deadline` does not run while a group's final task is blocked, and `kvctl task retry`
    restarts it. `allow_failures` is refused for any task but a group's final one. Each task has its own `headers`;
    traces need none.

    In its key's turn, a task that has started goes before those that have not.

    A task that `debounce` has replaced is cancelled, so its `result()` raises `TaskCancelled`. It keeps its id as long
    as a completed task, so a repeat of its submission does nothing. If both tasks are due and have the same key and
    priority, the new one takes the old one's place in the queue. A task waits behind a started duplicate until that has
    finished, even if it is being cancelled, and even beyond `debounce_max`. Only a submission debounces: a task that is
    retried by hand runs in any case, without its unique key if another task has that.

    An `on_failure` handler can have a handler of its own, but no id, unique key or start time. If its queue does not
    exist and the cluster has 20,000 queues, it is stored as cancelled with an error that says so, and `kvctl task
    retry` starts it once there are fewer. To share a handler, keep the decorator, as in `watched =
    app.task(on_failure=alert)`.
    """

    queue: str  # the name of the queue; the default is "default"
    priority: int  # 0 to 255; higher priorities start first
    delay: Duration  # the time before the task may start
    start_time: float | datetime  # the earliest start, as Unix time or a `datetime` with a time zone
    id: str  # an idempotency key, for `using` only: submitting a known id again does nothing
    unique_key: str  # deduplicates submissions while a task in the queue has the same key
    retries: float  # the number of attempts after the first, or `math.inf`; the default is 3
    backoff: Duration  # the wait before the first retry, doubled for each further one; the default is 1
    backoff_max: Duration  # the longest wait before a retry; the default is 600
    run_timeout: Duration  # the time limit of one attempt
    heartbeat_timeout: Duration  # an attempt fails after this long without a heartbeat
    start_timeout: Duration  # the task fails if no worker takes it within this time after it is due
    keep: Duration  # how long the finished task and its result are kept; the default is a day
    deadline: Duration  # the task fails if not done within this time after it was first due, even with retries left
    on_failure: Task | Callable[[], Any] | None  # the task or task function to submit if this task is dead-lettered
    allow_failures: bool  # for a group's final task: run even if other tasks failed or were cancelled
    headers: Mapping[str, str]  # metadata, which the function finds in `current().headers`
    key: str  # such as a customer: the keys of a queue take turns, and its `key_concurrency` limits each
    debounce: bool  # replace the task with the same `unique_key` if it has not started, and else wait behind it
    debounce_max: Duration  # with `debounce`: the longest wait, from the first of the submissions that were replaced


_DURATION_OPTIONS: Final = {option for option, hint in TaskOptions.__annotations__.items() if hint == Duration}
_NONZERO_OPTIONS: Final = ("backoff", "backoff_max", "keep")  # sent as 1 ms or more, since 0 selects the default
_COUNTS_MAX: Final = {"priority": 255, "retries": 2**32 - 1}
# If another queue already uses the id "order-7", the cluster renames the task to "kvstore/id/QUEUE_HASH/order-7". A
# program may derive a new id from that name, so the reserved prefix "kvstore/id/", which this pattern matches, is
# removed instead of being rejected. The queue's hash stays in the id.
_QUALIFIED_PREFIX: Final = re.compile(f"^{QUALIFIED_ID}(?=[0-9a-f]{{16}}/)")
_RESERVED_PREFIXES: Final = {"queue": SUBSCRIPTION_QUEUE, "id": QUALIFIED_ID}


def task_template(name: str, options: Mapping[str, Any]) -> Task:
    """Return a task without a payload. Raises `InvalidOption` for a name or an option that cannot work."""
    if not isinstance(name, str) or len(name.encode(errors="replace")) > FUNCTION_BYTES_MAX:
        raise InvalidOption(f"a task's name must be text of at most {FUNCTION_BYTES_MAX} bytes, not {name!r:.200}")

    task = Task(name=name)
    for option, value in options.items():
        if option in _DURATION_OPTIONS:
            minimum_ms = 1 if option in _NONZERO_OPTIONS else 0
            setattr(task, f"{option}_ms", max(duration_ms(option, value), minimum_ms))
        elif option == "start_time":
            task.start_time_ms = time_ms(option, value)
        elif option in _COUNTS_MAX:
            setattr(task, option, _checked_count(option, value))
        elif option in ("queue", "id", "unique_key", "key"):
            setattr(task, option, _checked_name(option, value))
        elif option == "on_failure":
            if value is not None:
                task.on_failure.CopyFrom(_failure_handler(value))
        elif option in ("allow_failures", "debounce"):
            setattr(task, option, checked_flag(option, value))
        elif option == "headers":
            task.headers.extend(_headers(value))
        else:
            raise _unknown_option(option)

    if "backoff" in options and not duration_ms("backoff", options["backoff"]):
        task.backoff_max_ms = 1  # otherwise the minimal backoff of 1 ms would double with each retry
    return task


def _unknown_option(option: str) -> InvalidOption:
    message = f"there is no option {option}"
    similar = get_close_matches(option, TaskOptions.__annotations__, n=1)
    if similar:
        message += f"; did you mean {similar[0]}?"
    return InvalidOption(message)


def _failure_handler(value: Any) -> Task:
    """Return the task for `on_failure`, which is given as a task or as a task function without arguments."""
    handler = value.task() if callable(getattr(value, "task", None)) else value
    if not isinstance(handler, Task):
        raise InvalidOption(f"on_failure must be a task function, or a task like alert.task('ops'), not {value!r:.200}")
    handler = copy(handler)
    if not is_chosen(handler.id):
        handler.id = ""  # each failure gets its own id
    if problem := handler_problem(handler):
        raise InvalidOption(problem)
    return handler


def checked_flag(option: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidOption(f"{option} must be True or False, not {value!r:.200}")
    return value


def _is_header_mapping(value: object) -> bool:
    if not isinstance(value, Mapping) or "" in value:
        return False
    return all(isinstance(text, str) for text in [*value, *value.values()])


def _headers(value: Any) -> list[TaskHeader]:
    if not _is_header_mapping(value):
        raise InvalidOption(f"headers must map names that are not empty to text, not {value!r:.200}")
    try:
        size = len("".join([*value, *value.values()]).encode())
    except UnicodeError as error:
        raise InvalidOption(f"headers must be valid Unicode: {error}") from None
    if len(value) > HEADERS_MAX or size > HEADER_BYTES_MAX:
        limit = f"{HEADERS_MAX} headers with {HEADER_BYTES_MAX} bytes"
        raise InvalidOption(f"a task can have {limit}, but this one has {len(value)} with {size} bytes")
    # The headers are sorted, so that equal headers make equal requests.
    return [TaskHeader(name=name, value=text) for name, text in sorted(value.items())]


def _checked_count(option: str, value: Any) -> int:
    maximum = _COUNTS_MAX[option]
    if option == "retries" and value == math.inf:
        return maximum
    is_whole_number = hasattr(value, "__index__") and not isinstance(value, bool)
    if is_whole_number and 0 <= index(value) <= maximum:
        return index(value)
    raise InvalidOption(f"{option} must be a whole number from 0 to {maximum}, not {value!r}")


def _checked_name(option: str, value: object) -> str:
    if option == "id" and isinstance(value, str):
        value = _QUALIFIED_PREFIX.sub("", value)
    if not isinstance(value, str) or not value.isprintable() or len(value.encode()) > NAME_BYTES_MAX:
        raise InvalidOption(f"{option} must be printable text of at most {NAME_BYTES_MAX} bytes, not {value!r:.200}")
    if option in _RESERVED_PREFIXES and value.startswith(_RESERVED_PREFIXES[option]):
        raise InvalidOption(
            f"{option} may not begin with {_RESERVED_PREFIXES[option]}, which is reserved for the cluster"
        )
    return value
