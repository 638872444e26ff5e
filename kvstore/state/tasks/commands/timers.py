"""Firing timers: delayed tasks, schedules, timeouts, and the deletion of finished tasks.

Apply has no clock. The leader finds the timers that are due and proposes them (server/tasks/timers.py).

A timer is a row. Its key (`timer`) has the due time and a unique number. Its value is one byte for the kind, followed
by the id of a task or the name of whatever else the timer is for. A task stores the number of its current timer, so an
outdated timer is recognised when it fires.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.common.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_ISOLATION, LEVEL_TASK_INDEX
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
from kvstore.state.tasks.ledger.deliveries import NO_TIMEOUT, has_started, is_running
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
    MILLISECOND,
    RECEIPT,
    REDIRECT,
    STAGED,
    START_TIMEOUT,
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


def change_time(lifecycle: Lifecycle, write_group: WriteGroup, command: TimeCommand) -> AppliedResult:
    """Correct the cluster's time, or move a schedule's next run."""
    if command.HasField("correct_to"):
        cluster_time.correct(lifecycle.rows, write_group.current_revision, write_group.entry_time, command.correct_to)
    else:
        moved = command.move_schedule
        schedule = lifecycle.schedules.get(moved.name)
        if schedule is not None and schedule.timer == moved.timer:
            schedule.next_ms = moved.next_ms
            lifecycle.schedules.set(schedule)
    return AppliedResult(write_group.latest_revision, b"")


def fire(lifecycle: Lifecycle, write_group: WriteGroup, due: TasksDue) -> None:
    """Fire the timers that the leader has found due. Each is checked again, since the state may have changed."""
    now = write_group.entry_time
    bytes_limit = lifecycle.rows.large_bytes + DUE_BYTES_MAX
    for timer in due.timers:
        if lifecycle.level >= LEVEL_ISOLATION and lifecycle.rows.large_bytes >= bytes_limit:
            break
        value = lifecycle.rows.get(timer)
        if value is None or timer_time(timer) > now:
            continue
        lifecycle.rows.drop(timer)

        kind = value[:_KIND_BYTES]
        id_ = value[_KIND_BYTES:].decode()
        if kind == DELIVERY:
            lifecycle.ledger.enqueue_delayed(timer, id_, now)
        elif kind == DELETE:
            _delete_finished(lifecycle, id_, timer, now)
        elif kind == START_TIMEOUT:
            _enforce_start_timeout(lifecycle, id_, timer_number(timer), now)
        elif kind == schedules.TIMER:
            _run_schedule(lifecycle, write_group, timer, id_, due)
        elif kind in _SIMPLE_HANDLERS:
            _SIMPLE_HANDLERS[kind](lifecycle, id_, now)

    if LEVEL_DELIVERY <= lifecycle.level < LEVEL_TASK_INDEX:
        _expire_early(lifecycle, due.early, bytes_limit, now)
    for token in due.tokens:
        _enforce_run_timeout(lifecycle, token, now)
    for queue in due.queues:
        # A limit had blocked this queue. Marking it as edited makes the ledger try to assign its tasks again.
        lifecycle.ledger.edit_queue(queue)


def _enforce_run_timeout(lifecycle: Lifecycle, token: int, now: int) -> None:
    """Fail a running attempt if its run timeout has passed."""
    delivery = lifecycle.ledger.running.get(token)
    if delivery is None:
        return
    times_out_at = delivery.at
    if NO_TIMEOUT < times_out_at <= now:
        lifecycle.ask_worker_to_stop(delivery)
        seconds = delivery.hold_ms / 1000
        lifecycle.retry_or_finish(lifecycle.ledger.unassign(token), f"the attempt took longer than {seconds:g} s", now)


def _expire_early(lifecycle: Lifecycle, timers: Sequence[bytes], bytes_limit: int, now: int) -> None:
    """Delete finished tasks before their retention ends, to free space. Only levels below LEVEL_TASK_INDEX do this."""
    for timer in timers:
        if lifecycle.rows.large_bytes >= bytes_limit:
            break
        value = lifecycle.rows.get(timer)
        if value is not None and may_expire_early(lifecycle.rows, value):
            lifecycle.rows.drop(timer)
            _delete_finished(lifecycle, value[_KIND_BYTES:].decode(), timer, now)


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
    outcome = read_unsuccessful_end(rows, value[_KIND_BYTES:].decode())
    if outcome is None:
        return False
    return outcome.state == FAILED and outcome.timer == timer_number(timer)


def _run_schedule(lifecycle: Lifecycle, write_group: WriteGroup, timer: bytes, name: str, due: TasksDue) -> None:
    """Create the task of a schedule that is due, or count the run as skipped."""
    run = lifecycle.schedules.prepare_run(timer, name, due.next[name])
    if run is None:
        return
    schedule, task = run
    if lifecycle.level >= LEVEL_ISOLATION:
        task.id = id_in_queue(lifecycle.rows, task.queue, task.id)

    # A lagging member may schedule a run that has already happened. That run's task may be deleted by now, so
    # detect the duplicate by comparing with `last_id`.
    is_repeated = lifecycle.level >= LEVEL_ISOLATION and task.id == schedule.last_id
    is_full = due.is_full or level7_quotas.is_throttled(lifecycle, write_group, task.queue)
    may_skip = lifecycle.level >= LEVEL_DELIVERY and not is_job_queue(task.queue)  # a full store still runs backups
    if is_full and may_skip:
        has_task = False
    elif is_repeated:
        has_task = True
    else:
        # If the previous run is unfinished and runs may not overlap, this returns the id of the previous run.
        resulting_id = lifecycle.create_all([task], write_group.entry_time)[0]
        has_task = resulting_id == task.id
    lifecycle.schedules.record_run(schedule, task.id, is_skipped=not has_task)


def _delete_finished(lifecycle: Lifecycle, id_: str, timer: bytes, now: int) -> None:
    """Delete a task whose retention has passed, or postpone that while its group needs it."""
    outcome = read_end(lifecycle.rows, id_)
    if outcome is None or timer != timer_row(timer_time(timer), outcome.timer):
        return  # the task was retried in the meantime
    task = read_task(lifecycle.rows, id_)
    if is_needed_by_group(lifecycle.rows, task):
        outcome.timer = lifecycle.set_timer(now + KEEP_LONGER_MS * MILLISECOND, DELETE, id_)
        lifecycle.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())
        return
    lifecycle.drop_journal(task, now)
    lifecycle.remove(task, outcome, now)


def _enforce_start_timeout(lifecycle: Lifecycle, id_: str, number: int, now: int) -> None:
    """Fail a task that has never started. `number` must match `late`, the number of its current start timer."""
    delivery = lifecycle.ledger.find(id_)
    if delivery is None or delivery.task.late != number:
        return
    if not has_started(delivery):
        lifecycle.ledger.withdraw(delivery)
        lifecycle.finish(delivery, FAILED, now, error="no worker has taken it in time")


def _fail_at_deadline(lifecycle: Lifecycle, id_: str, now: int) -> None:
    delivery = lifecycle.ledger.find(id_)
    assert delivery is not None, f"the deadline of the task {id_} has outlived it"
    delivery.task.deadline = b""  # `fire` has already deleted the timer's row
    seconds = read_options(lifecycle.rows, id_).deadline_ms / 1000
    error = f"the task was not done within its deadline of {seconds:g} s"
    if delivery.task.error:
        error = delivery.task.error.removesuffix("\n") + "\n" + error
    error = shorten(error, ERROR_LENGTH_MAX) if lifecycle.level >= LEVEL_TASK_INDEX else error[-ERROR_LENGTH_MAX:]

    if is_running(delivery):
        fencing_token = delivery.number
        lifecycle.ask_worker_to_stop(delivery)
        lifecycle.retry_or_finish(lifecycle.ledger.unassign(fencing_token), error, now, is_final=True)
    else:
        lifecycle.ledger.withdraw(delivery)
        lifecycle.finish(delivery, FAILED, now, error=error)


# Handlers of the timers that need only the name stored in the timer and the entry's time.
_SIMPLE_HANDLERS: Final[dict[bytes, Callable[[Lifecycle, str, int], None]]] = {
    CLEAR: continue_clearing,
    DEADLINE: _fail_at_deadline,
    GROUP_FAILED: Lifecycle.fail_group,
    JOURNAL: Lifecycle.delete_journal,
    RECEIPT: submission.delete_receipt,
    REDIRECT: redirects.expire,
    STAGED: staging.timer_fired,
}
