"""Applies the commands that configure a queue, and those that set or delete a schedule."""

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import (
    TaskDeleteScheduleRequest,
    TaskSchedule,
    TaskSetQueueRequest,
    TaskSetScheduleRequest,
    TaskSetScheduleResponse,
)
from kvstore.queues.state.tasks.commands.key_limits import set_key_limit
from kvstore.queues.state.tasks.lifecycle import Lifecycle


def set_queue(lifecycle: Lifecycle, request: TaskSetQueueRequest, now: int) -> None:
    row = lifecycle.ledger.edit_queue(request.name)
    if request.HasField("paused"):
        row.paused = request.paused
    if request.HasField("concurrency"):
        row.concurrency = request.concurrency
    if request.HasField("rate"):
        row.rate = request.rate
        row.next = now  # the next task may start at once
    if request.HasField("key_concurrency") and lifecycle.level >= levels.TASK_KEYS:
        set_key_limit(lifecycle, request.name, request.key_concurrency, now)


def set_schedule(lifecycle: Lifecycle, request: TaskSetScheduleRequest) -> bytes:
    """Create or replace a schedule. Returns the encoded response. Raises KvError.

    `request.owner` names the app that declares the schedule, which may replace only its own. `request.if_timer` makes
    the request conditional: a schedule's timer number changes with every write, and so serves as its version.
    """
    schedule = request.schedule
    if request.if_timer and lifecycle.level >= levels.TRANSACTIONS:
        lifecycle.schedules.check_unchanged(schedule.name, request.if_timer)
    if request.owner:
        _claim_for_owner(lifecycle, schedule, request.owner)
    if lifecycle.level >= levels.EXPLICIT_RESUME:
        _keep_pause(request, lifecycle.schedules.get(schedule.name))

    response = TaskSetScheduleResponse()
    # Only a request without conditions can replace a schedule by accident, so it is told what it has changed.
    is_unconditional = not request.owner and not request.if_timer
    if lifecycle.level >= levels.TASK_INDEX and is_unconditional:
        response = _describe_replacement(lifecycle.schedules.get(schedule.name), schedule)

    # A store without tasks and schedules has no old ones to add to the task index. Note that while it is still empty.
    lifecycle.mark_indexed_if_empty()
    lifecycle.schedules.set(schedule)
    return response.SerializeToString()


def _keep_pause(request: TaskSetScheduleRequest, replaced: TaskSchedule | None) -> None:
    """A program that sets its schedule at each start does not undo an operator's pause."""
    knows_of_pause = request.resume or request.if_timer
    if replaced is not None and replaced.paused and not knows_of_pause:
        request.schedule.paused = True


def _claim_for_owner(lifecycle: Lifecycle, schedule: TaskSchedule, owner: str) -> None:
    declared = lifecycle.schedules.get_own(schedule.name, owner)  # raises if it exists and is not this app's
    schedule.owner = owner
    if declared is not None and declared.paused:
        schedule.paused = True  # an app that restarts does not undo an operator's pause


def _describe_replacement(old: TaskSchedule | None, new: TaskSchedule) -> TaskSetScheduleResponse:
    response = TaskSetScheduleResponse()
    if old is not None:
        response.resumed = old.paused and not new.paused
        response.declared_by = old.owner
        if old.task.queue != new.task.queue:
            response.moved_from = old.task.queue
    return response


def delete_schedule(lifecycle: Lifecycle, request: TaskDeleteScheduleRequest) -> None:
    if request.owner:
        lifecycle.schedules.get_own(request.name, request.owner)  # raises unless the app owns the schedule
    lifecycle.schedules.delete(request.name)
