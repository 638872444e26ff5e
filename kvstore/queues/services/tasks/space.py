"""Admits task requests against the storage quota. The rule depends on how full the store is.

    far from the quota   All requests are admitted.
    near the quota       A request is refused, and raises the NOSPACE alarm, if the keys that its txns write do not fit.
                         Tasks are not counted here, because queues/space/reserve.py refuses them before the store
                         is full.
    during the alarm     A request is refused if it adds anything: tasks, journal entries, keys or a larger schedule.

A task's result never counts as an addition, so that workers can empty the queues of a full cluster. During the alarm,
a worker can therefore complete a task with a result, but not with a follow-up task.
"""

from collections.abc import Callable
from typing import Any

from kvstore.auth.table import Identity
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.common.transactions import txn_of
from kvstore.errors import NO_SPACE
from kvstore.pb.tasks_pb2 import TaskCommand, TaskSubmitRequest
from kvstore.queues.space.demand import schedule_growth
from kvstore.queues.state.tasks.admission.permissions import refuse_taking_tasks
from kvstore.queues.state.tasks.commands.attempts import is_completed
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc import schema
from kvstore.store.state.space_cost import key_cost, task_cost

Calls = list[tuple[Call, Any]]  # each call with its parsed request
CommandsOf = Callable[[Any], list[TaskCommand]]  # returns the commands that a request puts into the log


def admit_to_quota(replica: Replica, alarms: Alarms, quota: Quota, calls: Calls, commands_of: CommandsOf) -> Calls:
    """Return the calls that fit, and fail the others."""
    is_near_quota = quota.tight
    if not is_near_quota and not alarms.active:
        return calls
    if quota.has_alarm:
        return _admit_during_alarm(replica, calls, commands_of)
    if is_near_quota:
        return quota.admit(calls, lambda request: _written_key_bytes(replica, commands_of(request)))
    return calls  # the active alarm is not about space


def may_be_under_way(replica: Replica, tasks: Tasks, request: TaskSubmitRequest, who: Identity) -> bool:
    """Whether the submission may count as work under way. A mere producer must not get past a quota like that.

    A user who may work on a queue gains nothing, since a completion could carry the same tasks.
    """
    if request.HasField("part"):
        return False
    table = replica.store.auth
    if not table.enabled:
        return True
    readable = table.readable(who.user, QUEUE_KEYS, schema.after(QUEUE_KEYS))
    # If the user may work on any queue, the first such queue is at the start of one of these ranges.
    starts = [start for start, _ in readable + table.writable(who.user) if start.startswith(QUEUE_KEYS)]
    queues = [start.removeprefix(QUEUE_KEYS).decode(errors="replace") for start in starts]
    return any(refuse_taking_tasks(table, who, [queue], tasks.ledger) is None for queue in queues)


def _admit_during_alarm(replica: Replica, calls: Calls, commands_of: CommandsOf) -> Calls:
    admitted = []
    for call, request in calls:
        commands = commands_of(request)
        adds_data = any(_adds_data(replica, command) for command in commands)
        if not adds_data or _can_leave_decision_to_apply(call, commands):
            admitted.append((call, request))
        else:
            call.fail(NO_SPACE)
    return admitted


def _can_leave_decision_to_apply(call: Call, commands: list[TaskCommand]) -> bool:
    """Whether the call may be a retry, and apply would refuse it if it is not.

    Suppose that a submission succeeds, its response is lost, and then the alarm is raised. The client's retry must
    succeed, and apply recognizes it by its idempotency key. But apply refuses a new command during the alarm only if
    it charges for that command. It does not charge for schedules and follow-up tasks, so those must be refused here.
    """
    may_be_retry = bool(call.text(IDEMPOTENCY_KEY))
    return may_be_retry and all(_is_charged_by_apply(command) for command in commands)


def _is_charged_by_apply(command: TaskCommand) -> bool:
    """Whether the command submits tasks, writes keys, or adds a dead letter or a journal entry."""
    return task_cost(command) > 0


def _adds_data(replica: Replica, command: TaskCommand) -> bool:
    if command.HasField("set_schedule"):
        return schedule_growth(replica.store, command.set_schedule.schedule) > 0
    if not command.HasField("complete"):
        return _is_charged_by_apply(command)

    follow_up_tasks = command.complete.tasks
    if not follow_up_tasks and not _is_charged_by_apply(command):
        return False
    is_repeated = is_completed(TaskRows(replica.store), command.complete)
    return not is_repeated


def _written_key_bytes(replica: Replica, commands: list[TaskCommand]) -> int:
    """Return the space that the commands' txns need. The txn of a repeated completion does not run again."""
    return sum([key_cost(txn_of(command)) for command in commands if _adds_data(replica, command)])
