"""The keys of tasks, which take turns and may have a limit. From levels.TASK_KEYS on.

    K QUEUE 0x00 KEY -> LedgerKey      exists while the key has a task that is due or has started

For each priority at which it has due tasks, a key has a *turn*: a number that is drawn anew whenever one of them
starts, and two lines (lines.py). One line has the tasks that have started before, such as retries. They go first, and
since they count for the limit already, it never holds them back. The other line has the tasks that have not started.

A key *offers* its queue one task, which is ranked by its turn. So the cost of finding the next task does not depend on
how many tasks or keys wait, and nothing about a key stays in memory.

A change of the limit leaves the offers as they are. An offer that a lower limit forbids is withdrawn when it reaches
the front of the queue. After the limit has been raised, a timer renews the offers (commands/key_limits.py).
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerKey, LedgerQueue, LedgerTurn
from kvstore.queues.state.tasks.ledger.lines import join_line, leave_line
from kvstore.queues.state.tasks.ledger.queue_state import Queue, rank_of
from kvstore.queues.state.tasks.ledger.state import QUEUES, LedgerState
from kvstore.queues.state.tasks.ledger.storage import Rows

_KEYS: Final = b"K"


def key_row(queue: str, key: str) -> bytes:
    return _KEYS + f"{queue}\0{key}".encode()


def waits_for_limit(rows: Rows, delivery: Delivery) -> bool:
    """Whether the limit of its key holds back a task that is due."""
    if not delivery.key or delivery.counts_for_key:
        return False
    queue = LedgerQueue.FromString(rows.get(QUEUES + delivery.queue.encode()) or b"")
    key = LedgerKey.FromString(rows.get_large(key_row(delivery.queue, delivery.key)) or b"")
    return not _has_room(queue, key)


def _has_room(queue: LedgerQueue, key: LedgerKey) -> bool:
    limit = queue.key_concurrency
    return not limit or key.started < limit


@final
class Key:
    """One key of a queue, read for a single change. `save` completes the change."""

    __slots__ = ("_ledger", "_queue", "_record", "_row", "_stored_bytes")

    def __init__(self, ledger: LedgerState, queue: Queue, name: str) -> None:
        self._ledger = ledger
        self._queue = queue
        self._row = key_row(queue.name, name)
        encoded = ledger.rows.get_large(self._row) or b""
        self._stored_bytes = len(encoded)
        self._record = LedgerKey.FromString(encoded)

    @property
    def has_waiting_tasks(self) -> bool:
        return len(self._record.turns) > 0

    def may_start(self, delivery: Delivery) -> bool:
        return delivery.counts_for_key or _has_room(self._queue.row, self._record)

    def count_start(self, delivery: Delivery) -> None:
        if not delivery.counts_for_key:
            delivery.counts_for_key = True
            self._record.started += 1

    def count_finish(self) -> None:
        self._record.started -= 1

    def add_waiting(self, delivery: Delivery, behind_id: str = "") -> None:
        turns = self._record.turns
        priority = delivery.priority
        position = self._position_of(priority)
        if position == len(turns) or turns[position].priority != priority:
            turns.insert(position, LedgerTurn(priority=priority, number=delivery.number))
        turn = turns[position]
        join_line(self._ledger, turn.started if delivery.counts_for_key else turn.unstarted, delivery, behind_id)
        self._queue.count_keyed(1)

    def remove_waiting(self, delivery: Delivery, *, uses_turn: bool) -> None:
        turns = self._record.turns
        position = self._position_of(delivery.priority)
        turn = turns[position]
        leave_line(self._ledger, turn.started if delivery.counts_for_key else turn.unstarted, delivery)
        if not turn.unstarted.first and not turn.started.first:
            del turns[position]
        elif uses_turn:
            turn.number = self._ledger.next_number()
        self._withdraw_offer()
        self._queue.count_keyed(-1)

    def _position_of(self, priority: int) -> int:
        """Return where the turn for this priority is, or belongs. The highest priority is first."""
        turns = self._record.turns
        for position in range(len(turns)):
            if turns[position].priority <= priority:
                return position
        return len(turns)

    def save(self) -> None:
        """Offer the queue the key's next task, and store the key."""
        rows = self._ledger.rows
        record = self._record
        rank, task_id = self._next_task()
        if task_id != record.offered:
            self._withdraw_offer()
            if task_id:
                self._queue.add_offer(rows, rank, task_id)
                record.offered = task_id
                record.rank = rank

        if self._stored_bytes:
            rows.delete_large(self._row, self._stored_bytes)
        if encoded := record.SerializeToString():
            rows.put_large(self._row, encoded)

    def _next_task(self) -> tuple[bytes, str]:
        """Return the rank and the id of the task to offer. Both are empty if no task may start."""
        has_room = _has_room(self._queue.row, self._record)
        for turn in self._record.turns[:]:  # a list is faster to iterate than protobuf's container
            task_id = turn.started.first
            if not task_id and has_room:
                task_id = turn.unstarted.first
            if task_id:
                return rank_of(turn.priority, turn.number), task_id
        return b"", ""

    def _withdraw_offer(self) -> None:
        record = self._record
        if rank := record.rank:
            self._queue.remove_offer(self._ledger.rows, rank)
            record.offered = ""
            record.rank = b""
