"""Schedules: recurring tasks.

    s NAME                -> TaskSchedule
    s NAME 0x01 QUEUE     -> TaskSchedule      another queue had a schedule with this name first (schedule_names.py)

Apply does not evaluate cron expressions, because members may have different time zone data. The member that proposes a
schedule, or proposes that it is due, includes the next run time (queues/timers/cron.py).
"""

from datetime import UTC, datetime
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task, TaskSchedule
from kvstore.queues.state.tasks.cluster_time import time_offset
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.reads import PAGE_BYTES
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, SECOND, timer_row, timer_time
from kvstore.store.state.mvcc.store import EngineReader

NO_SCHEDULE: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such schedule")
TIMER: Final = b"s"  # the timer kind of schedules
SCHEDULES: Final = b"s"
_SEPARATOR: Final = "\x01"  # names are printable, so none contains it
_COUNT_MAX: Final = 2**64 - 1  # caps `skipped`, which earlier releases let a client set to any number


def _row(name: str) -> bytes:
    return SCHEDULES + name.encode()


def stored_name(name: str, queue: str) -> str:
    """Return the name under which a schedule is stored if another queue has taken `name`. It sorts after `name`."""
    return name + _SEPARATOR + queue


def given_name(stored: str) -> str:
    """Return the name that the user gave to a schedule. This is the inverse of `stored_name`."""
    return stored.partition(_SEPARATOR)[0]


def read_schedule(rows: TaskRows, name: str) -> TaskSchedule | None:
    encoded = rows.get_large(_row(name))
    return None if encoded is None else TaskSchedule.FromString(encoded)


def has_schedule(rows: TaskRows, name: str) -> bool:
    return rows.get(_row(name)) is not None


def list_schedules(store: EngineReader, after: str, count: int) -> list[TaskSchedule]:
    """Return the next schedules in name order: at most `count`, and about PAGE_BYTES."""
    rows = TaskRows(store)
    schedules: list[TaskSchedule] = []
    for row, _ in rows.scan(_row(after) + b"\0", SCHEDULES + b"\xff", count):
        schedules.append(TaskSchedule.FromString(rows.get_large(row) or b""))
        if rows.work_bytes >= PAGE_BYTES:
            break
    return schedules


@final
class Schedules:
    def __init__(self, rows: TaskRows, ledger: Ledger) -> None:
        self._rows = rows
        self._ledger = ledger

    def get(self, name: str) -> TaskSchedule | None:
        return read_schedule(self._rows, name)

    def get_own(self, name: str, owner: str) -> TaskSchedule | None:
        """Like `get`, but raises KvError if the schedule was made by hand or by another app."""
        schedule = self.get(name)
        if schedule is not None and schedule.owner != owner:
            origin = f"belongs to the app {schedule.owner}" if schedule.owner else "was not declared by an app"
            raise KvError(
                Code.FAILED_PRECONDITION,
                f"kvstore: the schedule {given_name(name)} {origin}; delete it, or choose another name",
            )
        return schedule

    def check_unchanged(self, name: str, timer: int) -> None:
        """Raise KvError unless the schedule still has this timer number. Every write gives it a new number."""
        schedule = self.get(name)
        if schedule is None or schedule.timer != timer:
            raise KvError(
                Code.FAILED_PRECONDITION, f"kvstore: the schedule {given_name(name)} has changed since it was read"
            )

    def set(self, schedule: TaskSchedule) -> None:
        """Create or replace a schedule."""
        before = self.get(schedule.name)
        if before is not None:
            self._remove(before)
            schedule.last_id = before.last_id
            schedule.skipped = before.skipped
            schedule.owner = before.owner
        if _SEPARATOR in schedule.name:  # the schedule may have moved to another queue
            schedule.name = stored_name(given_name(schedule.name), schedule.task.queue)
        self._ledger.totals.schedules += 1
        self._write(schedule)

    def delete(self, name: str) -> None:
        before = self.get(name)
        if before is None:
            raise NO_SCHEDULE.fresh()
        self._remove(before)

    def prepare_run(self, timer: bytes, name: str, next_ms: int) -> tuple[TaskSchedule, Task] | None:
        """Handle a fired timer. Returns the schedule and the task to create; the caller then calls `record_run`."""
        schedule = self.get(name)
        if schedule is None or timer != timer_row(schedule.next_ms * MILLISECOND, schedule.timer):
            return None  # the schedule has been deleted or changed since the timer was set

        unix_time = timer_time(timer) - time_offset(self._rows)
        due_at = datetime.fromtimestamp(unix_time // SECOND, UTC)
        name = given_name(name)
        task = Task()
        task.CopyFrom(schedule.task)
        task.id = f"{name}@{due_at:%Y-%m-%dT%H:%M:%SZ}"
        if not schedule.may_overlap:
            task.unique_key = f"schedule {name}"
        schedule.next_ms = next_ms
        return schedule, task

    def record_run(self, schedule: TaskSchedule, task_id: str, *, is_skipped: bool) -> None:
        """Record a run of the schedule, and set its next timer."""
        if is_skipped:
            schedule.skipped = min(schedule.skipped + 1, _COUNT_MAX)
        else:
            schedule.last_id = task_id
        deleted_bytes = self._rows.delete_large(_row(schedule.name))
        self._count(schedule, -deleted_bytes)
        self._write(schedule)

    def _write(self, schedule: TaskSchedule) -> None:
        """Store a schedule, and set the timer of its next run. A `next_ms` of 0 means that there is no next run."""
        number = schedule.timer = self._ledger.next_number()
        if schedule.paused:
            schedule.next_ms = 0
        if schedule.next_ms:
            self._rows.put(timer_row(schedule.next_ms * MILLISECOND, number), TIMER + schedule.name.encode())
        encoded = schedule.SerializeToString()
        self._rows.put_large(_row(schedule.name), encoded)
        self._count(schedule, len(encoded))

    def _remove(self, schedule: TaskSchedule) -> None:
        if schedule.next_ms:
            self._rows.drop(timer_row(schedule.next_ms * MILLISECOND, schedule.timer))
        deleted_bytes = self._rows.delete_large(_row(schedule.name))
        self._count(schedule, -deleted_bytes)
        self._ledger.totals.schedules -= 1

    def _count(self, schedule: TaskSchedule, size: int) -> None:
        """Add the size of a written schedule to the totals and the usage. `size` is negative for a deleted schedule."""
        totals = self._ledger.totals
        totals.bytes += size
        # After an upgrade, a scan counts the existing schedules (indexing.py). Skip a schedule that the scan has not
        # reached yet, or it would be counted twice.
        if totals.is_indexed or _row(schedule.name) < totals.indexed_until:
            self._ledger.usage.add(schedule.task.queue, size)
            self._ledger.schedule_counts.add(schedule.task.queue, 1 if size > 0 else -1)
