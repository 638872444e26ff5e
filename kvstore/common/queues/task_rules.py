"""Rules on which clients, workers and members must agree: task options, when a start is stored, and task ids."""

import os
import re
import time
from functools import lru_cache
from hashlib import blake2b
from typing import Final
from zlib import crc32

from kvstore.common.reserved import QUALIFIED_ID, SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import JournalEntry, Task

# The defaults of a task's options
RETRIES: Final = 3
BACKOFF_MS: Final = 1_000
BACKOFF_MAX_MS: Final = 600_000

DEFAULT_QUEUE: Final = "default"
NAME_BYTES_MAX: Final = 128  # for a queue's name, a new task's id, its key and its unique key
FUNCTION_BYTES_MAX: Final = 1024  # for Task.name
CAPACITY_MAX: Final = 1000  # tasks that one worker holds at a time
ERROR_LENGTH_MAX: Final = 4_000  # characters; the cluster stores no more
PROGRESS_LENGTH_MAX: Final = 128  # the longest progress text that the cluster stores

# Limits on the size and nesting of a task's failure handler. One log entry may dead-letter thousands of tasks and must
# read each task's handler, so these limits bound the time to apply that entry.
HANDLER_BYTES_MAX: Final = 8 << 10
HANDLER_DEPTH_MAX: Final = 3

HEADERS_MAX: Final = 64  # for a task's headers, and again for its trace context
HEADER_BYTES_MAX: Final = 16 << 10

SIGNAL_NAME_BYTES_MAX: Final = 128
STATUS_BYTES_MAX: Final = 4 << 10  # small, because a list of tasks includes each workflow run's status
# Limits on the entries that one request deletes from a journal.
DROPPED_MAX: Final = 1000
DROPPED_BYTES_MAX: Final = 4 << 20

_KINDS_WRITTEN_BY_WORKERS: Final = {
    JournalEntry.STEP,
    JournalEntry.RETRY,
    JournalEntry.VALUE,
    JournalEntry.PATCH,
    JournalEntry.SLEEP,
    JournalEntry.WAIT,
    JournalEntry.TIMEOUT,
    JournalEntry.CHILD,
    JournalEntry.CANCELLING,
    JournalEntry.CONTINUED,
    JournalEntry.FAILED,
}


def is_record(entry: JournalEntry) -> bool:
    """Whether an entry of a workflow's journal is a *record*: written by a worker, and not by the cluster."""
    return entry.kind in _KINDS_WRITTEN_BY_WORKERS


def shorten(text: str, length: int) -> str:
    """Cut out the middle of a text that is longer than `length`, so that it fits one of the limits above."""
    if len(text) <= length:
        return text
    head = text[: length // 2] + " [...] "
    tail_length = length - len(head)
    return head + text[-tail_length:]


# Options


def handler_problem(handler: Task) -> str:
    """Return why a task cannot be a failure handler, or "" if it can."""
    forbidden_options = (
        handler.id,
        handler.unique_key,
        handler.start_time_ms,
        handler.waits_for,
        handler.then,
        handler.allow_failures,
    )
    if any(forbidden_options):
        return "the task in on_failure cannot have an id, a unique key, a start time, a group or allow_failures"
    if handler.ByteSize() > HANDLER_BYTES_MAX:
        return f"the task in on_failure has {handler.ByteSize()} bytes; at most {HANDLER_BYTES_MAX} are allowed"

    for _ in range(HANDLER_DEPTH_MAX):
        if not handler.HasField("on_failure"):
            return ""
        handler = handler.on_failure
    return f"on_failure can be nested at most {HANDLER_DEPTH_MAX} deep"


# Attempts

_DOUBLINGS_MAX: Final = 40  # keeps the number small; even 1 ms has grown to decades by then
_NOISE_MAX: Final = 0xFFFF


def retries(task: Task) -> int:
    return task.retries if task.HasField("retries") else RETRIES


def backoff_ms(task: Task, attempt: int) -> int:
    """Return the exponential backoff after an attempt.

    A deterministic jitter shortens it by up to half, so that tasks that failed together are not retried together.
    """
    first = task.backoff_ms or BACKOFF_MS
    longest = task.backoff_max_ms or BACKOFF_MAX_MS
    doublings = min(attempt - 1, _DOUBLINGS_MAX)
    full = min(first << doublings, longest)

    noise = crc32(b"%b%d" % (task.id.encode(), attempt)) & _NOISE_MAX
    jitter = (full // 2) * noise // _NOISE_MAX
    return full - jitter


def holds_key(task: Task) -> bool:
    """Whether other tasks may have to wait until this task's function has ended."""
    return bool(task.key or task.debounce)


def runs_at_most_once(task: Task) -> bool:
    return task.HasField("retries") and not task.retries


def needs_start(task: Task, is_suspect: bool) -> bool:
    """Whether the cluster must record an attempt's start before the worker runs it.

    Recording a start costs a log entry, so it is done only if a timeout or the count of attempts depends on it.

    is_suspect: the task may have crashed an earlier worker.
    """
    if task.run_timeout_ms or task.heartbeat_timeout_ms:
        return True
    return bool(is_suspect) or runs_at_most_once(task)


# Task ids
#
#     order-7                                as the submitter has requested it
#     kvstore/id/0123456789abcdef/order-7    *qualified* with a hash of its queue, because another queue has "order-7"
#     kvstore/id/failure/...                 a failure handler's, which the cluster chooses

# A generated id is a time, in units of 256 nanoseconds, followed by 9 random bytes. Both are in hexadecimal.
GENERATED_ID: Final = re.compile(r"([0-9a-f]{14})[0-9a-f]{18}")
# An id counts as generated only if its timestamp is within this distance of the current time. Failing to recognize a
# generated id is harmless.
GENERATED_ID_AGE_NS_MAX: Final = 3600 * 10**9


def new_id() -> str:
    """Return a new task id. Ids start with the time, so that tasks that are queued together are adjacent on disk."""
    return f"{time.time_ns() >> 8:014x}{os.urandom(9).hex()}"


def is_generated_at(id_: str, time_ns: int, age_ns_max: int = GENERATED_ID_AGE_NS_MAX) -> bool:
    """Whether the id comes from a call of `new_id` at about this time, and was not chosen by the program."""
    created_ns = _time_of(id_)
    return created_ns is not None and abs(time_ns - created_ns) <= age_ns_max


@lru_cache(maxsize=1)  # the same id is looked up twice while a task is created
def _time_of(id_: str) -> int | None:
    match = GENERATED_ID.fullmatch(id_)
    if match is None:
        return None
    return int(match[1], 16) << 8


def qualified(queue: str, id_: str) -> str:
    """Return the fallback ID for a task whose requested ID is already taken in another queue."""
    return f"{QUALIFIED_ID}{blake2b(queue.encode(), digest_size=8).hexdigest()}/{id_}"


def qualifier_of(id_: str) -> str:
    """Return what `qualified` has put before the requested id, or "" for any other id, such as a failure handler's."""
    match = re.match(QUALIFIED_ID + "[0-9a-f]{16}/", id_)
    return match[0] if match else ""


def message_prefixes(subscription: str) -> tuple[str, str]:
    """Return the prefixes of a subscription's message ids: the usual one, and the one used after an id clash."""
    usual = f"{subscription}/"
    return usual, qualified(SUBSCRIPTION_QUEUE + subscription, usual)


def asked_id(id_: str) -> str:
    """Return the id that the task's submitter requested. Unlike `qualifier_of`, accept any prefix of the cluster."""
    if not id_.startswith(QUALIFIED_ID):
        return id_
    _queue_hash, _, requested_id = id_.removeprefix(QUALIFIED_ID).partition("/")
    return requested_id
