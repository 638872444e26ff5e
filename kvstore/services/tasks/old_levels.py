"""The checks that a member makes before it proposes a task command, because apply skips them at old feature levels."""

from collections.abc import Sequence
from functools import cache

import structlog

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import (
    Task,
    TaskCommand,
    TaskSchedule,
)
from kvstore.services.permissions import check
from kvstore.state.tasks.admission.limits import check_room
from kvstore.state.tasks.admission.permissions import refuse_command, refuse_writing_queue
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.lifecycle import unknown_tasks
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.schedules import read_schedule


def check_for_old_levels(store: MvccStore, ledger: Ledger, command: TaskCommand, who: Identity) -> None:
    """Run the checks that apply skips at older feature levels. Call it before proposing. Raises KvError."""
    if store.feature_level < levels.UNDER_WAY:
        _drop_prunable(command)

    if store.feature_level < schema.LEVEL_TASK_INDEX:
        _drop_traces(command)
        if store.auth.enabled and command.HasField("set_schedule"):
            _check_name_is_free(store, command.set_schedule.schedule, who)

    if store.feature_level < schema.LEVEL_DELIVERY:
        _check_not_dropped(TaskRows(store), command.submit.tasks)

    if store.feature_level < schema.LEVEL_ISOLATION:
        rows = TaskRows(store)
        if store.auth.enabled:
            check(refuse_command(store.auth, who, command, rows, ledger))
        check_room(command, rows, ledger)


def _tasks_in(command: TaskCommand) -> list[Task]:
    return with_handlers([*command.submit.tasks, *command.complete.tasks, command.set_schedule.schedule.task])


def _drop_prunable(command: TaskCommand) -> None:
    """Keep `is_prunable` out of the log, as older members do, since they would apply the task without it."""
    for task in _tasks_in(command):
        if task.is_prunable:
            task.is_prunable = False


def _drop_traces(command: TaskCommand) -> None:
    """Remove the trace context from the command's tasks, since the feature level cannot store it."""
    for task in _tasks_in(command):
        if task.trace_context:  # clearing a field of an absent schedule would make the command set one
            task.ClearField("trace_context")
            warn_of_dropped_traces()


@cache
def warn_of_dropped_traces() -> None:
    """Log a warning, which `@cache` limits to once per process. Tracing must not fail a task, so nothing is raised."""
    structlog.get_logger(__name__).warning("tasks lose their trace context until `kvctl feature-level --raise`")


def _check_name_is_free(store: MvccStore, schedule: TaskSchedule, who: Identity) -> None:
    """Raise a helpful error if the schedule's name is taken in a queue that the user may not change.

    Below LEVEL_TASK_INDEX, apply would just deny the request, as an attempt to replace the other schedule.
    """
    old = read_schedule(TaskRows(store), schedule.name)
    if old is None:
        return
    may_replace = refuse_writing_queue(store.auth, who, old.task.queue) is None
    may_create = refuse_writing_queue(store.auth, who, schedule.task.queue) is None
    if may_create and not may_replace:
        raise KvError(
            Code.FAILED_PRECONDITION,
            f"kvstore: another team has a schedule {schedule.name}, and sharing a name needs feature level 7; choose "
            "another name, or run `kvctl feature-level --raise` once no member has --hold-feature-level",
        )


def _check_not_dropped(rows: TaskRows, tasks: Sequence[Task]) -> None:
    """Refuse a batch that has new tasks although its first task already exists.

    Below LEVEL_DELIVERY, apply would mistake such a batch for a retry, and drop the new tasks.
    """
    is_repeated = len(tasks) > 1 and queue_of(rows, tasks[0].id) == tasks[0].queue
    if not is_repeated:
        return
    new = unknown_tasks(lambda task: queue_of(rows, task.id) is not None, tasks)
    if any(not task.unique_key for task in new):
        raise KvError(
            Code.FAILED_PRECONDITION,
            f"kvstore: the task {tasks[0].id} exists; until all members are upgraded, submit new tasks without it",
        )
