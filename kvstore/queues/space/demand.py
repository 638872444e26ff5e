"""How much a request would add to queues and topics, estimated before it is proposed (reserve.py)."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kvstore.auth.table import Identity
from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.common.transactions import AnyTxn, all_ops, signals_in
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import CANCELLED, Delivery, Task, TaskCommand, TaskCompleteRequest, TaskSchedule
from kvstore.queues.state.tasks.admission.ids import id_in_queue, id_to_read
from kvstore.queues.state.tasks.commands.attempts import current_attempt
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import failure_bytes
from kvstore.queues.state.tasks.reads import UNSUCCESSFUL, queue_of, read_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.journals import ENTRY_BYTES, read_head
from kvstore.queues.state.tasks.tables.schedules import read_schedule, stored_name
from kvstore.store.state.draining import is_progress
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.operations import txn_in
from kvstore.store.state.space_cost import is_under_way, message_sizes, txn_cost

TRIVIAL_RESULT_BYTES: Final = 8  # a result up to this size, such as null or true, is not charged


@dataclass(slots=True)
class Demand:
    """The bytes that one request, or several together, would add to the store."""

    queues: Counter[str] = field(default_factory=Counter)  # bytes, by queue
    messages: Counter[bytes] = field(default_factory=Counter)  # bytes, by the message's key
    # All remaining bytes. They count towards `size`, but a request that adds only these is not refused,
    # unless it `stores_results`.
    other_bytes: int = 0
    stores_results: bool = False  # whether the request keeps the results of tasks in ordinary keys
    is_new_work: bool = False  # False if the request continues work that the cluster has accepted
    is_report: bool = False  # whether a worker reports the outcome of a task, which a refusal must not lose
    subscription: str = ""  # the queue of the subscription whose message the request acknowledges, if any

    @property
    def size(self) -> int:
        return self.queues.total() + self.messages.total() + self.other_bytes


def demand_of(request: Request, store: MvccStore, lifecycle: Lifecycle) -> Demand:
    """Return what a request adds. A repeated submission or completion adds nothing, since not even its txn runs."""
    command = request.task  # empty for a plain write of keys
    txn = txn_in(request)
    identity = Identity(request.user, request.auth_revision)
    demand = Demand(messages=message_sizes(txn))
    demand.other_bytes = max(txn_cost(txn) - demand.messages.total(), 0)  # the txn's writes to ordinary keys
    demand.stores_results = demand.other_bytes > 0 and is_under_way(txn)

    if command.HasField("feed"):
        # This command dispatches messages to a consumer group. The dispatcher has already checked that there is room.
        demand.other_bytes = command.feed.ByteSize() + TASK_BYTES * len(command.feed.changes)
    elif command.HasField("complete"):
        attempt = current_attempt(lifecycle, command.complete.id, command.complete.token)
        if attempt is None:
            return Demand()  # a repeated completion
        _add_completion(demand, store, attempt, command.complete)
    elif command.HasField("fail"):
        _add_failure(demand, lifecycle, command)
    elif command.HasField("add_dead_letter"):
        _add_dead_letter(demand, command)
    elif command.HasField("copy"):
        for copy in command.copy.copies:
            demand.queues[queue_of(TaskRows(store), copy.id) or ""] += len(copy.change)
    elif command.HasField("retry"):
        _add_journal_entry(demand, store, identity, command.retry.id, payload_bytes=0)  # a retry carries no data
    else:  # a submission, a schedule or a plain write; the parts that a request lacks read as empty
        _add_new_work(demand, store, command, txn)
        has_only_duplicates = command.submit.tasks and not demand.queues  # a task that exists adds no bytes
        if has_only_duplicates and not command.submit.skip_duplicates:
            return Demand()  # a repeated submission

    for signal in signals_in(all_ops(txn)):
        _add_journal_entry(demand, store, identity, signal.id, signal.ByteSize())
    # A queue that does not grow must not cause a refusal.
    demand.queues = Counter({queue: size for queue, size in demand.queues.items() if size > 0})
    return demand


def task_bytes(task: Task) -> int:
    return TASK_BYTES + task.ByteSize() + failure_bytes(task)


def schedule_growth(store: MvccStore, schedule: TaskSchedule) -> int:
    """Return the number of bytes by which a schedule grows.

    Only growth is charged, so that a program can still pause a schedule, or set it again, when the store is full.
    """
    rows = TaskRows(store)
    # A schedule is stored under its name and queue if another queue has taken the plain name.
    stored = read_schedule(rows, stored_name(schedule.name, schedule.task.queue))
    if stored is None:
        stored = read_schedule(rows, schedule.name)
    # The schedule under the plain name may belong to another team's queue. In that case this schedule is new.
    if stored is None or stored.task.queue != schedule.task.queue:
        return schedule.ByteSize()
    return max(0, schedule.task.ByteSize() - stored.task.ByteSize())


def _add_new_work(demand: Demand, store: MvccStore, command: TaskCommand, txn: AnyTxn | None) -> None:
    """Add submitted tasks or a schedule. Like messages, they are new work unless a worker or consumer sends them."""
    if command.HasField("set_schedule"):
        schedule = command.set_schedule.schedule
        demand.queues[schedule.task.queue] += schedule_growth(store, schedule)
    else:
        _add_tasks(demand, store, command.submit.tasks)

    if command.submit.is_under_way:
        return
    if demand.queues or demand.messages:
        demand.subscription = _acknowledged_subscription(store, txn)
        demand.is_new_work = not demand.subscription


def _acknowledged_subscription(store: MvccStore, txn: AnyTxn | None) -> str:
    """Return the queue of the ordered subscription whose new offset the txn's first write stores, or ""."""
    if txn is None or not txn.success:
        return ""
    put = txn.success[0].request_put
    if not is_progress(store.quotas, store.feature_level, put):
        return ""
    return SUBSCRIPTION_QUEUE + put.key.removeprefix(SUBSCRIPTION_KEYS).decode(errors="replace")


def _add_tasks(demand: Demand, store: MvccStore, tasks: Sequence[Task]) -> None:
    """Add the tasks that would be created: those whose id is unused, or belongs to a cancelled task."""
    rows = TaskRows(store)
    for task in tasks:
        id_ = id_in_queue(rows, task.queue, task.id)
        if queue_of(rows, id_) is None or _is_cancelled(rows, id_):
            demand.queues[task.queue] += task_bytes(task)


def _is_cancelled(rows: TaskRows, id_: str) -> bool:
    """Whether the task was cancelled. The outcome of a successful task is not read, since it may be large."""
    if rows.get(UNSUCCESSFUL + id_.encode()) is None:
        return False
    outcome = read_end(rows, id_)
    return outcome is not None and outcome.state == CANCELLED


def _add_completion(demand: Demand, store: MvccStore, attempt: Delivery, completion: TaskCompleteRequest) -> None:
    """Add a task's result or a workflow's step, and the follow-up tasks."""
    # A consumer's completion does not count as a report. If it is refused, the consumer can still acknowledge the
    # message without its writes.
    demand.is_report = not is_subscription(attempt.queue)
    if not demand.is_report:
        demand.subscription = attempt.queue
    if len(completion.result) > TRIVIAL_RESULT_BYTES:
        # A child's result is also copied into its parent's journal.
        copies = 2 if attempt.task.HasField("parent") else 1
        demand.queues[attempt.queue] += copies * len(completion.result)
    if completion.checkpoint.HasField("entry"):
        demand.queues[attempt.queue] += ENTRY_BYTES + completion.checkpoint.entry.ByteSize()
    _add_tasks(demand, store, completion.tasks)


def _add_dead_letter(demand: Demand, command: TaskCommand) -> None:
    demand.is_report = True
    letter = command.add_dead_letter
    demand.queues[SUBSCRIPTION_QUEUE + letter.name] += TASK_BYTES + letter.ByteSize()


def _add_failure(demand: Demand, lifecycle: Lifecycle, command: TaskCommand) -> None:
    demand.is_report = True
    failure = command.fail
    attempt = current_attempt(lifecycle, failure.id, failure.token)
    # A task that its worker only gives back ("releases") has not failed. It stores a reason only if it is delayed.
    stores_error = not failure.is_released or failure.HasField("delay_ms")
    if attempt is not None and stores_error:
        demand.queues[attempt.queue] += len(failure.error.encode())


def _add_journal_entry(demand: Demand, store: MvccStore, identity: Identity, id_: str, payload_bytes: int) -> None:
    """Add an entry to the journal of a task, if the task is a workflow run."""
    with suppress(KvError):  # apply reports why the id is unusable
        id_ = id_to_read(store, identity, id_)
    rows = TaskRows(store)
    queue = queue_of(rows, id_)
    if queue is not None and read_head(rows, id_) is not None:
        demand.queues[queue] += ENTRY_BYTES + payload_bytes
