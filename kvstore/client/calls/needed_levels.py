"""The feature level that a write needs, because an older member would ignore one of its fields.

Each attempt compares it with the level that its own connection has reported, since a cluster can be rolled back between
a program's call and the attempt.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeAlias

from kvstore.common import levels
from kvstore.common.task_rules import newest_option
from kvstore.common.transactions import AnyTxn, has_appends, has_signals, keeps_ttl
from kvstore.pb import tasks_pb2 as pb

Need: TypeAlias = tuple[int, str]  # a feature level, and the name of the feature for an error message

_NO_NEED: Final[Need] = (0, "")


def needed_level(request: Any) -> Need:
    """Return the highest need among the fields of a request."""
    needs_of = _NEEDS.get(request.__class__.__name__)
    if needs_of is None:
        return _NO_NEED
    return max(needs_of(request), default=_NO_NEED)


def needs_of_txn(txn: AnyTxn | None) -> Iterable[Need]:
    if keeps_ttl(txn):
        yield levels.TRANSACTIONS, "keep_ttl"
    if has_signals(txn):
        yield levels.WORKFLOWS, "signals"
    if has_appends(txn):
        yield levels.EVENTS, "appends in transactions"


def _need_of_tasks(tasks: Sequence[pb.Task]) -> Need:
    """Headers do not count, because tracing adds them at any level."""
    need = newest_option(tasks)
    level, _ = need
    if level == levels.TASK_INDEX:
        return newest_option(map(_without_headers, tasks))
    return need


def _without_headers(task: pb.Task) -> pb.Task:
    copy = pb.Task()
    copy.CopyFrom(task)
    copy.ClearField("headers")
    if task.HasField("on_failure"):
        copy.on_failure.CopyFrom(_without_headers(task.on_failure))
    return copy


def _of_commit(request: pb.TaskSubmitRequest | pb.TaskCompleteRequest) -> Iterable[Need]:
    if request.tasks:
        yield _need_of_tasks(request.tasks)
    if request.HasField("keys_txn"):
        yield levels.TRANSACTIONS, "TTLs and increments together with tasks"
        yield from needs_of_txn(request.keys_txn)


def _of_submission(request: pb.TaskSubmitRequest) -> Iterable[Need]:
    yield from _of_commit(request)
    if request.skip_duplicates:
        yield levels.TRANSACTIONS, "tasks in `txn`"


def _of_completion(request: pb.TaskCompleteRequest) -> Iterable[Need]:
    yield from _of_commit(request)
    if request.HasField("checkpoint"):
        yield levels.WORKFLOWS, "workflows"
    if request.checkpoint.is_status:
        yield levels.RUN_STATUS, "set_status"
    if request.acks:
        yield levels.EVENTS, "batches of messages"


def _of_cancellation(request: pb.TaskCancelRequest) -> Iterable[Need]:
    if request.dismiss:
        yield (levels.TASK_INDEX, "if_state") if request.if_state else (levels.TRANSACTIONS, "dismiss")


def _of_schedule(request: pb.TaskSetScheduleRequest) -> Iterable[Need]:
    yield _need_of_tasks([request.schedule.task])
    if request.owner:
        yield levels.TRANSACTIONS, "declared schedules"
    if request.if_timer:
        yield levels.TRANSACTIONS, "pause_schedule"


def _of_quota(request: Any) -> Iterable[Need]:
    if request.HasField("topic"):
        yield levels.TRANSACTIONS, "topic limits"
    if request.prefix.max_finished_bytes:
        yield levels.FINISHED_LIMIT, "a limit for finished tasks"
    if request.topic.keep_keys:
        yield levels.AGREED_LIMITS, "keep_keys"
    if request.lower_cluster_limits:
        yield levels.AGREED_LIMITS, "the cluster's limits"


def _if_set(field: str, level: int, feature: str) -> Callable[[Any], Iterable[Need]]:
    return lambda request: [(level, feature)] if getattr(request, field) else []


_NEEDS: Final[dict[str, Callable[[Any], Iterable[Need]]]] = {
    "KeysPutRequest": _if_set("keep_ttl", levels.TRANSACTIONS, "keep_ttl"),
    "KeysTxnRequest": needs_of_txn,
    "SetQuotaRequest": _of_quota,
    "TaskSubmitRequest": _of_submission,
    "TaskCompleteRequest": _of_completion,
    "TaskCompleteManyRequest": lambda request: map(needed_level, request.attempts),
    "TaskCancelRequest": _of_cancellation,
    "TaskRetryRequest": _if_set("from_entry", levels.RUN_STATUS, "from_step"),
    "TaskSetQueueRequest": _if_set("key_concurrency", levels.TASK_KEYS, "key_concurrency"),
    "TaskSetScheduleRequest": _of_schedule,
    "TaskDeleteScheduleRequest": _if_set("owner", levels.TRANSACTIONS, "declared schedules"),
}
