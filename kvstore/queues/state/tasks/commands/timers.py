"""Firing timers: delayed tasks, schedules, timeouts, and the deletion of finished tasks.

Apply has no clock. The leader finds the timers that are due and proposes them (queues/timers/timers.py). Its
command, TasksDue, lists four things:

    timers   the timers that are due
    early    timers that delete finished tasks, fired early because space was short; only in old logs
    tokens   the attempts whose run timeouts have expired
    queues   the queues that a limit no longer blocks

A timer is a row. Its key has the due time and a unique number. Its value is one byte for the kind, followed
by the id of a task or the name of whatever else the timer is for. A task stores the number of its current timer, so an
outdated timer is recognised when it fires.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.pb.command_pb2 import TimeCommand
from kvstore.pb.tasks_pb2 import FAILED, TasksDue
from kvstore.queues.state.tasks import cluster_time, redirects, timer_rows
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.admission.permissions import is_job_queue
from kvstore.queues.state.tasks.commands import key_limits, staging
from kvstore.queues.state.tasks.commands.backoff import retry_or_finish
from kvstore.queues.state.tasks.commands.clearing import continue_clearing
from kvstore.queues.state.tasks.commands.receipts import delete_receipt
from kvstore.queues.state.tasks.ledger.deliveries import has_started, is_overdue, is_running, run_timeout_ms
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import stays_as_dead_letter
from kvstore.queues.state.tasks.reads import (
    is_needed_by_group,
    read_end,
    read_options,
    read_task,
    read_unsuccessful_end,
)
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import schedules
from kvstore.queues.state.tasks.tables.journals import has_successor
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, timer_number, timer_time
from kvstore.queues.state.tasks.transitions.astray import take_astray
from kvstore.queues.state.tasks.transitions.creation import new_delivery
from kvstore.queues.state.tasks.transitions.group_members import due_failure
from kvstore.queues.state.tasks.transitions.outcomes import rewrite_outcome
from kvstore.queues.state.tasks.transitions.removal import begin_deleting_journal, delete_journal_batch
from kvstore.queues.state.tasks.upgrade import level7_quotas
from kvstore.queues.state.tasks.upgrade.early_expiry import early_timers
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

KEEP_LONGER_MS: Final = 3_600_000  # how long the deletion of a task is postponed while its group is unfinished
# Maximum bytes of payloads and results to read and write while firing the timers of one request. The remaining timers
# wait until the leader proposes them again. The limit applies from levels.ISOLATION on.
DUE_BYTES_MAX: Final = 16 << 20
_KIND_BYTES: Final = 1


def fire(lifecycle: Lifecycle, write_group: WriteGroup, due: TasksDue) -> None:
    """Fire the timers that the leader has found due. Each is checked again, since the state may have changed."""
    now = write_group.entry_time
    work_limit = lifecycle.rows.work_bytes + DUE_BYTES_MAX  # `work_bytes` grows with each large read or write
    limits_work = lifecycle.level >= levels.ISOLATION
    for row in due.timers:
        if limits_work and lifecycle.rows.work_bytes >= work_limit:
            break
        value = lifecycle.rows.get(row)
        if value is None or timer_time(row) > now:
            continue
        _fire_timer(lifecycle, write_group, row, value, due)

    if levels.DELIVERY <= lifecycle.level < levels.TASK_INDEX:
        for row, value in early_timers(lifecycle.rows, due.early, work_limit):
            _fire_timer(lifecycle, write_group, row, value, due)
    for token in due.tokens:  # run timeouts have no rows, so the leader names the attempts
        _enforce_run_timeout(lifecycle, token, now)
    for queue in due.queues:
        # A limit had blocked this queue. Marking it as edited makes the ledger try to assign its tasks again.
        lifecycle.ledger.edit_queue(queue)


def _fire_timer(lifecycle: Lifecycle, write_group: WriteGroup, row: bytes, value: bytes, due: TasksDue) -> None:  # noqa: PLR0912
    lifecycle.rows.drop(row)
    now = write_group.entry_time
    kind = value[:_KIND_BYTES]
    name = _name_in(value)
    if kind == timer_rows.DELIVERY:
        lifecycle.ledger.enqueue_delayed(row, name, now)
    elif kind == timer_rows.DELETE:
        _delete_finished(lifecycle, name, timer_number(row), now)
    elif kind == timer_rows.START_TIMEOUT:
        _enforce_start_timeout(lifecycle, name, timer_number(row), now)
    elif kind == timer_rows.DEADLINE:
        _enforce_deadline(lifecycle, name, now)
    elif kind == timer_rows.GROUP_FAILED:
        _fail_group(lifecycle, name, now)
    elif kind == schedules.TIMER:
        _run_schedule(lifecycle, write_group, row, name, due)
    elif kind == timer_rows.CLEAR:
        continue_clearing(lifecycle, name, now)
    elif kind == timer_rows.JOURNAL:
        delete_journal_batch(lifecycle, name, now)
    elif kind == timer_rows.RECEIPT:
        delete_receipt(lifecycle, name)
    elif kind == timer_rows.REDIRECT:
        redirects.expire(lifecycle, name, now)
    elif kind == timer_rows.STAGED:
        staging.timer_fired(lifecycle, name, now)
    elif kind == timer_rows.KEY_LIMIT:
        key_limits.renew_offers(lifecycle, name, now)
    elif kind == timer_rows.SUCCESSOR:
        _replace_by_successor(lifecycle, name, now)


def _name_in(timer_value: bytes) -> str:
    return timer_value[_KIND_BYTES:].decode()


# -- finished tasks ----------------------------------------------------------------------------------


def _delete_finished(lifecycle: Lifecycle, id_: str, fired_timer: int, now: int) -> None:
    """Delete a task whose retention has passed, or postpone that while its group needs it."""
    outcome = read_end(lifecycle.rows, id_)
    if outcome is None or outcome.timer != fired_timer:
        return  # the task was retried in the meantime
    if outcome.state == FAILED and stays_as_dead_letter(read_options(lifecycle.rows, id_), lifecycle.level):
        return
    task = read_task(lifecycle.rows, id_)
    if is_needed_by_group(lifecycle.rows, task):
        outcome.timer = lifecycle.set_timer(now + KEEP_LONGER_MS * MILLISECOND, timer_rows.DELETE, id_)
        rewrite_outcome(lifecycle, id_, outcome)
        return
    begin_deleting_journal(lifecycle, task, now)
    lifecycle.delete(task, outcome, now)


def _replace_by_successor(lifecycle: Lifecycle, id_: str, now: int) -> None:
    outcome = read_end(lifecycle.rows, id_)
    if outcome is not None and outcome.state != FAILED and has_successor(lifecycle.rows, id_):
        lifecycle.delete(read_task(lifecycle.rows, id_), outcome, now)


def deletes_dead_letter(rows: TaskRows, timer_key: bytes, timer_value: bytes, level: int) -> bool:
    """Whether this timer ends the retention of a dead-lettered task."""
    if not timer_value.startswith(timer_rows.DELETE):
        return False
    id_ = _name_in(timer_value)
    outcome = read_unsuccessful_end(rows, id_)
    if outcome is None or outcome.state != FAILED or outcome.timer != timer_number(timer_key):
        return False
    return not stays_as_dead_letter(read_options(rows, id_), level)


# -- schedules ---------------------------------------------------------------------------------------


def _run_schedule(lifecycle: Lifecycle, write_group: WriteGroup, row: bytes, name: str, due: TasksDue) -> None:
    """Create the task of a schedule that is due, or count the run as skipped."""
    following_run_time = due.next[name]  # from the leader, since apply does not evaluate cron expressions
    run = lifecycle.schedules.prepare_run(row, name, following_run_time)
    if run is None:
        return
    schedule, task = run
    qualifies_ids = lifecycle.level >= levels.ISOLATION  # a task of another queue may have taken the id
    if qualifies_ids:
        task.id = id_in_queue(lifecycle.rows, task.queue, task.id)

    # A lagging member may propose the last run again. That run has had its task, even if it is deleted by now.
    is_repeat = lifecycle.level >= levels.ISOLATION and task.id == schedule.last_id
    if _lacks_space(lifecycle, write_group, task.queue, due):
        is_skipped = True
    elif is_repeat:
        is_skipped = False
    else:
        # If the previous run is unfinished and runs may not overlap, this returns the id of the previous run.
        [resulting_id] = lifecycle.create_all([task], write_group.entry_time)
        is_skipped = resulting_id != task.id
    lifecycle.schedules.record_run(schedule, task.id, is_skipped=is_skipped)


def _lacks_space(lifecycle: Lifecycle, write_group: WriteGroup, queue: str, due: TasksDue) -> bool:
    """Whether a scheduled run must be skipped, because the store or its queue is full."""
    is_full = due.is_full or level7_quotas.is_throttled(lifecycle, write_group, queue)
    may_skip = lifecycle.level >= levels.DELIVERY and not is_job_queue(queue)  # a full store still runs backups
    return is_full and may_skip


# -- changes of the time at which timers fire --------------------------------------------------------


def change_time(lifecycle: Lifecycle, write_group: WriteGroup, command: TimeCommand) -> AppliedResult:
    """Correct the cluster's time, or move a schedule's next run."""
    if command.HasField("correct_to"):
        cluster_time.correct(lifecycle.rows, write_group.current_revision, write_group.entry_time, command.correct_to)
    else:
        moved = command.move_schedule
        schedule = lifecycle.schedules.get(moved.name)
        if schedule is not None and schedule.timer == moved.timer:  # unchanged since the leader read it
            schedule.next_ms = moved.next_ms
            lifecycle.schedules.set(schedule)
    return AppliedResult(write_group.latest_revision, b"")


# The timers that fail a task or an attempt.
#
# start timeout   no worker has taken the task in time, so it is dead-lettered
# run timeout     one attempt has taken too long, so the task is retried if it has retries left
# deadline        all attempts together have taken too long, so the task is dead-lettered
# group failure   a member of a group has failed, so the group's final task is dead-lettered


def _enforce_start_timeout(lifecycle: Lifecycle, id_: str, fired_timer: int, now: int) -> None:
    """Fail a task that has never started, unless the timer with this number is outdated."""
    delivery = lifecycle.ledger.find(id_)
    if delivery is None:
        return
    current_timer = delivery.task.start_timer
    if fired_timer == current_timer and not has_started(delivery):
        lifecycle.ledger.withdraw(delivery)
        lifecycle.finish(delivery, FAILED, now, error="no worker has taken it in time")


def _enforce_run_timeout(lifecycle: Lifecycle, token: int, now: int) -> None:
    """Fail the attempt with this fencing token if its run timeout has passed."""
    delivery = lifecycle.ledger.running.get(token)
    if delivery is None or not is_overdue(delivery, now):
        return
    lifecycle.ask_worker_to_stop(delivery)
    timeout_seconds = run_timeout_ms(delivery) / 1000
    error = f"the attempt took longer than {timeout_seconds:g} s"
    retry_or_finish(lifecycle, lifecycle.ledger.unassign(token), error, now)


def _enforce_deadline(lifecycle: Lifecycle, id_: str, now: int) -> None:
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


def _fail_group(lifecycle: Lifecycle, timer_name: str, now: int) -> None:
    failure = due_failure(lifecycle, timer_name)
    if failure is None:
        return
    if lifecycle.has_room_for(failure.final_task):
        lifecycle.finish(new_delivery(failure.final_task), FAILED, now, error=failure.error)
    else:
        lifecycle.cancel_for_lack_of_room(failure.final_task, now)
