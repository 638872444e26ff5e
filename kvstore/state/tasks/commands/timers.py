"""Firing timers: delayed tasks, schedules, timeouts, and the deletion of finished tasks.

Apply has no clock. The leader finds the timers that are due and proposes them (server/tasks/timers.py).

A timer is a row. Its key (`timer`) has the due time and a unique number. Its value is one byte for the kind, followed
by the id of a task or the name of whatever else the timer is for. A task stores the number of its current timer, so an
outdated timer is recognised when it fires.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.common.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import TimeCommand
from kvstore.pb.tasks_pb2 import (
    FAILED,
    TasksDue,
)
from kvstore.state import cluster_time
from kvstore.state.tasks import redirects
from kvstore.state.tasks.admission import level7_quotas
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.admission.permissions import is_job_queue
from kvstore.state.tasks.commands import staging, submission
from kvstore.state.tasks.commands.clearing import continue_clearing
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import (
    ENDS,
    has_finished,
    is_needed_by_group,
    is_unsuccessful,
    read_end,
    read_options,
    read_task,
    read_unsuccessful_end,
)
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables import schedules
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.timer_rows import (
    CLEAR,
    DEADLINE,
    DELETE,
    DELIVERY,
    GROUP_FAILED,
    JOURNAL,
    LATE,
    MILLISECOND,
    RECEIPT,
    REDIRECT,
    STAGED,
    timer_number,
    timer_row,
    timer_time,
)
from kvstore.state.txn import AppliedResult

KEEP_LONGER_MS: Final = 3_600_000  # how long the deletion of a task is postponed while its group is unfinished
# Maximum bytes of payloads and results to read and write while firing the timers of one request. The remaining timers
# wait until the leader proposes them again. The limit applies from LEVEL_ISOLATION on.
DUE_BYTES_MAX: Final = 16 << 20
_KIND_BYTES: Final = 1
_SKIPPED: Final = ""  # in place of a task id: a schedule's run has created no task


def change_time(tasks: Lifecycle, group: WriteGroup, command: TimeCommand) -> AppliedResult:
    """Correct the cluster's time, or move a schedule's next run."""
    if command.HasField("correct_to"):
        cluster_time.correct(tasks.rows, group.current_revision, group.entry_time, command.correct_to)
    else:
        moved = command.move_schedule
        schedule = tasks.schedules.get(moved.name)
        if schedule is not None and schedule.timer == moved.timer:
            schedule.next_ms = moved.next_ms
            tasks.schedules.set(schedule)
    return AppliedResult(group.latest_revision, b"")


def fire(tasks: Lifecycle, group: WriteGroup, due: TasksDue) -> None:
    """Fire the timers that the leader has found due. Each is checked again, since the state may have changed."""
    now = group.entry_time
    bytes_limit = tasks.rows.large_bytes + DUE_BYTES_MAX
    for timer in due.timers:
        if tasks.has_isolation and tasks.rows.large_bytes >= bytes_limit:
            break
        value = tasks.rows.get(timer)
        if value is None or timer_time(timer) > now:
            continue
        tasks.rows.drop(timer)

        kind = value[:_KIND_BYTES]
        id_ = value[_KIND_BYTES:].decode()
        if kind == DELIVERY:
            tasks.ledger.enqueue_delayed(timer, id_, now)
        elif kind == DELETE:
            _delete_finished(tasks, id_, timer, now)
        elif kind == LATE:
            _start_timed_out(tasks, id_, timer_number(timer), now)
        elif kind == schedules.TIMER:
            _run_schedule(tasks, group, timer, id_, due)
        elif kind in _SIMPLE_HANDLERS:
            _SIMPLE_HANDLERS[kind](tasks, id_, now)

    if tasks.has_delivery and not tasks.has_index:
        _expire_early(tasks, due.early, bytes_limit, now)
    for token in due.tokens:
        _run_timed_out(tasks, token, now)
    for queue in due.queues:
        tasks.ledger.edit_queue(queue)  # a limit had blocked this queue; have it examined for assignments again


def _run_timed_out(tasks: Lifecycle, token: int, now: int) -> None:
    """Fail a running attempt if its run timeout has passed. `delivery.at` is that time, or 0 without a timeout."""
    delivery = tasks.ledger.running.get(token)
    if delivery is not None and 0 < delivery.at <= now:
        tasks.cancelled.append((delivery.holder, token))
        seconds = delivery.hold_ms / 1000
        tasks.attempt_failed(tasks.ledger.unassign(token), f"the attempt took longer than {seconds:g} s", now)


def _expire_early(tasks: Lifecycle, timers: Sequence[bytes], bytes_limit: int, now: int) -> None:
    """Delete finished tasks before their time to free space, as the levels before LEVEL_TASK_INDEX do."""
    for timer in timers:
        if tasks.rows.large_bytes >= bytes_limit:
            break
        value = tasks.rows.get(timer)
        if value is not None and may_expire_early(tasks.rows, value):
            tasks.rows.drop(timer)
            _delete_finished(tasks, value[_KIND_BYTES:].decode(), timer, now)


def may_expire_early(rows: TaskRows, timer_value: bytes) -> bool:
    """Whether this timer deletes a successful task that uses the default retention and that no group still needs."""
    if not timer_value.startswith(DELETE):
        return False
    id_ = timer_value[_KIND_BYTES:].decode()
    if not has_finished(rows, id_) or is_unsuccessful(rows, id_):
        return False
    task = read_options(rows, id_)
    if task.keep_ms or is_subscription(task.queue):
        return False
    return not is_needed_by_group(rows, task)


def deletes_dead_letter(rows: TaskRows, timer: bytes, value: bytes) -> bool:
    if not value.startswith(DELETE):
        return False
    end = read_unsuccessful_end(rows, value[_KIND_BYTES:].decode())
    if end is None:
        return False
    return end.state == FAILED and end.timer == timer_number(timer)


def _run_schedule(tasks: Lifecycle, group: WriteGroup, timer: bytes, name: str, due: TasksDue) -> None:
    """Create the task of a schedule that is due, or count the run as skipped."""
    run = tasks.schedules.due(timer, name, due.next[name])
    if run is None:
        return
    schedule, task = run
    if tasks.has_isolation:
        task.id = id_in_queue(tasks.rows, task.queue, task.id)

    # A lagging member may schedule a run that has already happened. That run's task may be deleted by now, so
    # detect the duplicate by comparing with `last_id`.
    is_repeated = tasks.has_isolation and task.id == schedule.last_id
    is_full = due.is_full or level7_quotas.is_held_back(tasks, group, task.queue)
    may_skip = tasks.has_delivery and not is_job_queue(task.queue)  # a full store still runs backups
    if is_full and may_skip:
        id_ = _SKIPPED
    elif is_repeated:
        id_ = task.id
    else:
        id_ = tasks.create_all([task], group.entry_time)[0]
    tasks.schedules.made(schedule, id_, task)


def _delete_finished(tasks: Lifecycle, id_: str, timer: bytes, now: int) -> None:
    """Delete a task whose retention has passed, or postpone that while its group needs it."""
    end = read_end(tasks.rows, id_)
    if end is None or timer != timer_row(timer_time(timer), end.timer):
        return  # the task was retried in the meantime
    task = read_task(tasks.rows, id_)
    if is_needed_by_group(tasks.rows, task):
        end.timer = tasks.set_timer(now + KEEP_LONGER_MS * MILLISECOND, DELETE, id_)
        tasks.rows.put_large(ENDS + id_.encode(), end.SerializeToString())
        return
    tasks.drop_journal(task, now)
    tasks.remove(task, end, now)


def _start_timed_out(tasks: Lifecycle, id_: str, number: int, now: int) -> None:
    """Fail a task that has never started, if `number` is still the timer of its start timeout (`late`)."""
    delivery = tasks.ledger.find(id_)
    if delivery is None or delivery.task.late != number:
        return
    has_started = bool(delivery.holder or delivery.attempt)
    if not has_started:
        tasks.ledger.withdraw(delivery)
        tasks.end(delivery, FAILED, now, error="no worker has taken it in time")


def _deadline_passed(tasks: Lifecycle, id_: str, now: int) -> None:
    delivery = tasks.ledger.find(id_)
    assert delivery is not None, f"the deadline of the task {id_} has outlived it"
    delivery.task.deadline = b""  # `fire` has already deleted the timer's row
    seconds = read_options(tasks.rows, id_).deadline_ms / 1000
    error = f"the task was not done within its deadline of {seconds:g} s"
    if delivery.task.error:
        error = delivery.task.error.removesuffix("\n") + "\n" + error
    error = shorten(error, ERROR_LENGTH_MAX) if tasks.has_index else error[-ERROR_LENGTH_MAX:]

    if delivery.holder:
        tasks.cancelled.append((delivery.holder, delivery.number))
        tasks.attempt_failed(tasks.ledger.unassign(delivery.number), error, now, is_final=True)
    else:
        tasks.ledger.withdraw(delivery)
        tasks.end(delivery, FAILED, now, error=error)


# Handlers of the timers that need only the name stored in the timer and the entry's time.
_SIMPLE_HANDLERS: Final[dict[bytes, Callable[[Lifecycle, str, int], None]]] = {
    CLEAR: continue_clearing,
    DEADLINE: _deadline_passed,
    GROUP_FAILED: Lifecycle.fail_group,
    JOURNAL: Lifecycle.delete_journal,
    RECEIPT: submission.delete_receipt,
    REDIRECT: redirects.expire,
    STAGED: staging.timer_fired,
}
