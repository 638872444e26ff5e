"""How much a request would add to queues and topics, estimated before it is proposed (reserve.py)."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kvstore.auth.table import Identity
from kvstore.common.reserved import SUBSCRIPTION_QUEUE, TOPIC_KEYS
from kvstore.common.transactions import AnyTxn, all_ops, has_signals, signals_in
from kvstore.errors import KvError
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import CANCELLED, Task, TaskCommand, TaskCompleteRequest, TaskSchedule
from kvstore.state.checks import single_key
from kvstore.state.operations import txn_in
from kvstore.state.space_cost import op_cost, txn_cost
from kvstore.state.tasks.attempts import held_attempt
from kvstore.state.tasks.consumer_groups import is_subscription
from kvstore.state.tasks.ids import id_in_queue, id_to_read
from kvstore.state.tasks.index import TASK_BYTES
from kvstore.state.tasks.journals import ENTRY_BYTES, read_head
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import UNSUCCESSFUL, queue_of, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.schedules import read_schedule, stored_name

ACKNOWLEDGEMENT_BYTES: Final = 8  # a result of this size, such as null or true, is a mere acknowledgement


@dataclass(slots=True)
class Demand:
    queues: Counter[str] = field(default_factory=Counter)  # bytes, by queue
    messages: dict[bytes, int] = field(default_factory=dict)  # bytes, by the message's key
    is_new_work: bool = False  # False if the request continues work that the cluster has accepted
    is_report: bool = False  # whether its sender would lose an outcome by giving up

    @property
    def size(self) -> int:
        return self.queues.total() + sum(self.messages.values())


def demand_of(request: Request, store: MvccStore, tasks: Lifecycle) -> Demand:
    """Return what a request adds. A repeated submission or completion adds nothing."""
    command = request.task
    txn = txn_in(request)
    who = Identity(request.user, request.auth_revision)
    demand = Demand(messages=_messages(txn))
    if command.HasField("complete"):
        if not _add_completion(demand, store, tasks, command.complete):
            return Demand()
    elif command.HasField("fail") or command.HasField("add_dead_letter"):
        _add_failure(demand, tasks, command)
    elif command.HasField("retry"):
        _add_entry(demand, store, who, command.retry.id, 0)
    else:
        _add_tasks(demand, store, command.submit.tasks)
        if command.submit.tasks and not (demand.queues or command.submit.skip_duplicates):
            return Demand()
        if command.HasField("set_schedule"):
            schedule = command.set_schedule.schedule
            demand.queues[schedule.task.queue] += schedule_growth(store, schedule)
        demand.is_new_work = bool(demand.queues or demand.messages)
    for signal in signals_in(all_ops(txn)):
        _add_entry(demand, store, who, signal.id, signal.ByteSize())
    demand.queues = Counter({queue: size for queue, size in demand.queues.items() if size > 0})
    return demand


def key_cost(txn: AnyTxn | None) -> int:
    """Return the cost by which a txn may raise NOSPACE. It is 0 for a producer's txn, which the reserve refuses."""
    return 0 if _messages(txn) or has_signals(txn) else txn_cost(txn)


def schedule_growth(store: MvccStore, schedule: TaskSchedule) -> int:
    """Return the number of bytes by which a schedule grows.

    Only growth is charged, so that a program can still pause a schedule, or set it again, when the store is full.
    """
    rows = TaskRows(store)
    stored = read_schedule(rows, stored_name(schedule.name, schedule.task.queue)) or read_schedule(rows, schedule.name)
    if stored is None or stored.task.queue != schedule.task.queue:  # the plain name may be another team's
        return schedule.ByteSize()
    return max(0, schedule.task.ByteSize() - stored.task.ByteSize())


def _messages(txn: AnyTxn | None) -> dict[bytes, int]:
    messages: dict[bytes, int] = {}
    for op in all_ops(txn):
        key = op.request_put.key or single_key(op)
        if key.startswith(TOPIC_KEYS) and op_cost(op):
            messages[key] = max(op_cost(op), messages.get(key, 0))
    return messages


def _add_tasks(demand: Demand, store: MvccStore, tasks: Sequence[Task]) -> None:
    rows = TaskRows(store)
    for task in tasks:
        id_ = id_in_queue(rows, task.queue, task.id)
        if queue_of(rows, id_) is None or _is_cancelled(rows, id_):
            demand.queues[task.queue] += TASK_BYTES + task.ByteSize()


def _is_cancelled(rows: TaskRows, id_: str) -> bool:
    """Whether a new task would replace this one. Only an unsuccessful end is read, because a result may be large."""
    end = None if rows.get(UNSUCCESSFUL + id_.encode()) is None else read_end(rows, id_)
    return end is not None and end.state == CANCELLED


def _add_completion(demand: Demand, store: MvccStore, tasks: Lifecycle, completion: TaskCompleteRequest) -> bool:
    """Add a result or a step, and its follow-up tasks. Returns False if the attempt is over."""
    attempt = held_attempt(tasks, completion.id, completion.token)
    if attempt is None:
        return False
    demand.is_report = not is_subscription(attempt.queue)  # a consumer can acknowledge without its writes instead
    if len(completion.result) > ACKNOWLEDGEMENT_BYTES:
        demand.queues[attempt.queue] += len(completion.result)
    if completion.checkpoint.HasField("entry"):
        demand.queues[attempt.queue] += ENTRY_BYTES + completion.checkpoint.entry.ByteSize()
    _add_tasks(demand, store, completion.tasks)
    return True


def _add_failure(demand: Demand, tasks: Lifecycle, command: TaskCommand) -> None:
    demand.is_report = True
    if command.HasField("add_dead_letter"):
        letter = command.add_dead_letter
        demand.queues[SUBSCRIPTION_QUEUE + letter.name] += TASK_BYTES + letter.ByteSize()
        return
    failure = command.fail
    attempt = held_attempt(tasks, failure.id, failure.token)
    stores_error = not failure.is_released or failure.HasField("delay_ms")
    if attempt is not None and stores_error:
        demand.queues[attempt.queue] += len(failure.error.encode())


def _add_entry(demand: Demand, store: MvccStore, who: Identity, id_: str, size: int) -> None:
    """Add an entry to the journal of a task, if the task is a workflow run."""
    with suppress(KvError):  # apply reports why the id is unusable
        id_ = id_to_read(store, who, id_)
    rows = TaskRows(store)
    queue = queue_of(rows, id_)
    if queue is not None and read_head(rows, id_) is not None:
        demand.queues[queue] += ENTRY_BYTES + size
