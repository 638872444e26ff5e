"""The state that all task commands share, and the rules by which a task's id or unique key is taken.

Beside the rows of the ledger and of the other tables, a task has these:

    i ID          -> Task       its definition
    e ID          -> TaskEnd    its outcome, once it has finished
    x ID                        it has finished without success: it is dead-lettered or cancelled
    u QUEUE KEY   -> ID         it owns this unique key until it finishes
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.task_rules import holds_key
from kvstore.pb.tasks_pb2 import CANCELLED, Delivery, Task
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import is_running
from kvstore.queues.state.tasks.reads import TASKS, read_options, read_unsuccessful_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import finished
from kvstore.queues.state.tasks.tables.groups import Groups, is_in_group
from kvstore.queues.state.tasks.tables.journals import Journals, has_successor
from kvstore.queues.state.tasks.tables.schedules import Schedules
from kvstore.queues.state.tasks.timer_rows import timer_row
from kvstore.store.state.mvcc.group.write_group import WriteGroup

_UNIQUE: Final = b"u"


def unique_row(queue: str, key: str) -> bytes:
    return _UNIQUE + queue.encode() + b"\0" + key.encode()


class TaskStore:
    """The tables of tasks. The functions in transitions/ change them."""

    def __init__(self, rows: TaskRows) -> None:
        self.rows = rows
        self.ledger = Ledger(rows)
        self.groups = Groups(rows)
        self.journals = Journals(rows, self.ledger)
        self.schedules = Schedules(rows, self.ledger)
        # The feature level of the current log entry. Old entries must be replayed by the rules of their level.
        self.level = 0
        # Finished tasks that have an ordering key. The next task of each such key is enqueued after the request.
        self.finished_with_ordering_key: list[Delivery] = []
        # What workers and waiting clients are told once the current write group is committed.
        self.attempts_to_stop: list[tuple[int, int]] = []  # (worker, fencing token)
        self.finished_ids: list[str] = []
        # The id of a pending `mark` command, or 0. At a mark, all members hash their tasks for the corruption check.
        self.mark = 0

    def ask_worker_to_stop(self, attempt: Delivery) -> None:
        worker_id = attempt.holder
        fencing_token = attempt.number
        self.attempts_to_stop.append((worker_id, fencing_token))

    def set_timer(self, time: int, kind: bytes, id_: str) -> int:
        """Store a timer, and return its number."""
        number = self.ledger.next_number()
        self.rows.put(timer_row(time, number), kind + id_.encode())
        return number

    def isolates_queues(self, group: WriteGroup) -> bool:
        """Whether to isolate the task ids and workers of different queues, which may belong to different users."""
        return self.level >= levels.ISOLATION and group.auth.table.enabled

    def mark_indexed_if_empty(self) -> None:
        """Mark a store without tasks as fully indexed and counted. Call this before adding a task or a schedule."""
        totals = self.ledger.totals
        if self.level >= levels.TASK_INDEX and not totals.bytes:
            totals.is_indexed = True
            if self.level >= levels.FINISHED_LIMIT:
                totals.counted_until = finished.ALL_COUNTED

    def mark_indexed_before_message(self) -> None:
        """Do the same before adding a message. Otherwise quotas would refuse late until the leader has indexed it."""
        if self.level >= levels.TEAM_BACKLOG:
            self.mark_indexed_if_empty()

    def has_task(self, id_: str) -> bool:
        return self.rows.get(TASKS + id_.encode()) is not None

    def is_duplicate(self, task: Task) -> bool:
        """Whether the task's id is already taken, so that submitting the task does nothing."""
        return self.has_task(task.id) and not self.replaces_cancelled(task)

    def replaces_cancelled(self, task: Task) -> bool:
        """Whether the task would take over the id of a cancelled task. Tasks of groups are never replaced."""
        if self.level < levels.TRANSACTIONS or is_in_group(task):
            return False
        if not self.has_task(task.id):
            return False
        if not self.is_cancelled(task.id) and not self._is_stopping(task.id):
            return False
        old = read_options(self.rows, task.id)
        return old.queue == task.queue and not is_in_group(old) and not has_successor(self.rows, task.id)

    def is_cancelled(self, id_: str) -> bool:
        """Whether the task has been cancelled, even if its attempt is still running."""
        outcome = read_unsuccessful_end(self.rows, id_)
        if outcome is not None and outcome.state == CANCELLED:
            return not outcome.is_replaced  # or a late copy of its submission would replace the newer task
        delivery = self.ledger.find(id_)
        return delivery is not None and delivery.task.is_cancelled

    def is_holding_key(self, id_: str) -> bool:
        """Whether the task is running, and its worker would not report it as stopped before its function has ended."""
        if self.level < levels.HELD_KEYS:
            return False
        delivery = self.ledger.find(id_)
        return delivery is not None and is_running(delivery) and holds_key(read_options(self.rows, id_))

    def _is_stopping(self, id_: str) -> bool:
        """Whether the task is a cancelled workflow run that has not finished. It may be astray."""
        journal = self.journals.head(id_)
        if journal is None or not journal.is_cancelled:
            return False
        outcome = read_unsuccessful_end(self.rows, id_)
        delivery = self.ledger.find(id_) if outcome is None else outcome.astray
        return delivery is not None and delivery.task.was_asked_to_stop

    def unique_key_owner(self, task: Task) -> bytes | None:
        """Return the id of the task for whose unique key this task would be skipped, if any."""
        if not task.unique_key or self.debounces(task):
            return None
        return self.rows.get(unique_row(task.queue, task.unique_key))

    def debounces(self, task: Task) -> bool:
        return task.debounce and self.level >= levels.TASK_KEYS
