"""The timers that fail a task or an attempt.

start timeout   no worker has taken the task in time, so it is dead-lettered
run timeout     one attempt has taken too long, so the task is retried if it has retries left
deadline        all attempts together have taken too long, so the task is dead-lettered
group failure   a member of a group has failed, so the group's final task is dead-lettered
"""

from kvstore.common import levels
from kvstore.common.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.pb.tasks_pb2 import FAILED
from kvstore.queues.state.tasks.commands.backoff import retry_or_finish
from kvstore.queues.state.tasks.ledger.deliveries import has_started, is_overdue, is_running, run_timeout_ms
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.transitions.astray import take_astray
from kvstore.queues.state.tasks.transitions.creation import new_delivery
from kvstore.queues.state.tasks.transitions.group_members import due_failure


def enforce_start_timeout(lifecycle: Lifecycle, id_: str, fired_timer: int, now: int) -> None:
    """Fail a task that has never started, unless the timer with this number is outdated."""
    delivery = lifecycle.ledger.find(id_)
    if delivery is None:
        return
    current_timer = delivery.task.late
    if fired_timer == current_timer and not has_started(delivery):
        lifecycle.ledger.withdraw(delivery)
        lifecycle.finish(delivery, FAILED, now, error="no worker has taken it in time")


def enforce_run_timeout(lifecycle: Lifecycle, token: int, now: int) -> None:
    """Fail the attempt with this fencing token if its run timeout has passed."""
    delivery = lifecycle.ledger.running.get(token)
    if delivery is None or not is_overdue(delivery, now):
        return
    lifecycle.ask_worker_to_stop(delivery)
    timeout_seconds = run_timeout_ms(delivery) / 1000
    error = f"the attempt took longer than {timeout_seconds:g} s"
    retry_or_finish(lifecycle, lifecycle.ledger.unassign(token), error, now)


def enforce_deadline(lifecycle: Lifecycle, id_: str, now: int) -> None:
    astray = take_astray(lifecycle, id_)
    delivery = lifecycle.ledger.find(id_) if astray is None else astray
    assert delivery is not None, f"the deadline of the task {id_} has outlived it"
    delivery.task.deadline = b""  # the caller has already deleted the timer's row
    error = _deadline_error(lifecycle, id_, delivery.task.error)

    if is_running(delivery):
        fencing_token = delivery.number
        lifecycle.ask_worker_to_stop(delivery)
        retry_or_finish(lifecycle, lifecycle.ledger.unassign(fencing_token), error, now, is_final=True)
    else:
        if astray is None:
            lifecycle.ledger.withdraw(delivery)
        lifecycle.finish(delivery, FAILED, now, error=error)


def _deadline_error(lifecycle: Lifecycle, id_: str, last_error: str) -> str:
    """Return the error of the last attempt, if any, followed by a line about the deadline."""
    seconds = read_options(lifecycle.rows, id_).deadline_ms / 1000
    error = f"the task was not done within its deadline of {seconds:g} s"
    if last_error:
        error = last_error.removesuffix("\n") + "\n" + error
    if lifecycle.level < levels.TASK_INDEX:  # replaying an old log entry must store the same text as it did then
        return error[-ERROR_LENGTH_MAX:]
    return shorten(error, ERROR_LENGTH_MAX)


def fail_group(lifecycle: Lifecycle, timer_name: str, now: int) -> None:
    failure = due_failure(lifecycle, timer_name)
    if failure is None:
        return
    if lifecycle.has_room_for(failure.final_task):
        lifecycle.finish(new_delivery(failure.final_task), FAILED, now, error=failure.error)
    else:
        lifecycle.cancel_for_lack_of_room(failure.final_task, now)
