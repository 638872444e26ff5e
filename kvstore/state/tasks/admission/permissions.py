"""Permission checks for task queues. Each queue has a key, and the permissions on that key apply to the queue.

`refuse` has the rules of every feature level, and `refuse_isolated` those that were added with LEVEL_ISOLATION. What a
request does to keys is checked as for any other request (state/auth.py).
"""

from collections.abc import Iterable

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.reserved import BACKUP_QUEUE, MEMBER_QUEUE, QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.errors import PERMISSION_DENIED, KvError
from kvstore.mvcc.store import EngineReader
from kvstore.pb.tasks_pb2 import JournalEntry, Task, TaskCommand
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription, message_key
from kvstore.state.tasks.tables.schedules import read_schedule


def permission_key(queue: str) -> bytes:
    if is_subscription(queue):
        return SUBSCRIPTION_KEYS + queue.removeprefix(SUBSCRIPTION_QUEUE).encode()
    return QUEUE_KEYS + queue.encode()


def is_job_queue(queue: str) -> bool:
    """Whether members run the queue's tasks with the permissions of root (services/tasks/jobs.py)."""
    return queue == BACKUP_QUEUE or queue.startswith(MEMBER_QUEUE)


def _refuse_jobs(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    return table.refuse_root(who) if is_job_queue(queue) else None


# -- what a user may see -----------------------------------------------------------------------------


def refuse_queue(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not see the queue. Otherwise return None."""
    return table.refuse_read(who, permission_key(queue)) or _refuse_jobs(table, who, queue)


def refuse_task(table: AuthTable, who: Identity, task: Task, store: EngineReader) -> KvError | None:
    """Return why the user may not see the task, or None.

    A message is checked against its own key, since the subscription's keys may have changed after it was created.
    """
    refused = refuse_queue(table, who, task.queue)
    if refused is None and table.enabled and is_subscription(task.queue):
        return table.refuse_read(who, message_key(store, task))
    return refused


# -- what a user may change --------------------------------------------------------------------------


def refuse_change(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not add tasks to the queue, or change or signal its tasks."""
    return table.refuse_write(who, permission_key(queue)) or _refuse_jobs(table, who, queue)


def refuse(table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows, ledger: Ledger) -> KvError | None:
    """Return an error if the command is forbidden. Changing tasks needs write access; running them, read access."""
    if command.HasField("set_queue"):
        return table.refuse_root(who)
    refused = table.refuse_stale(who)
    for queue in dict.fromkeys(_written(command, rows)):
        refused = refused or table.refuse_write(who, permission_key(queue))
    if command.HasField("set_subscription"):
        wanted = command.set_subscription.subscription
        source = wanted if wanted.key else ledger.sources.get(SUBSCRIPTION_QUEUE + wanted.name)
        if source is not None:
            refused = refused or table.refuse_read(who, source.key, source.range_end)
    return refused or refuse_work(table, _worked(command, ledger), who, ledger)


def refuse_work(table: AuthTable, queues: Iterable[str], who: Identity, ledger: Ledger) -> KvError | None:
    refused = None
    for queue in dict.fromkeys(queues):
        refused = refused or table.refuse_read(who, permission_key(queue))
        source = ledger.sources.get(queue)
        if source is not None:  # a consumer must be allowed to read the subscribed keys
            refused = refused or table.refuse_read(who, source.key, source.range_end)
    return refused


def refuse_isolated(
    table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows, ledger: Ledger
) -> KvError | None:
    """Like `refuse`, plus the rules that keep the users of one queue from affecting another queue."""
    refused = refuse(table, command, who, rows, ledger)
    worker = ledger.workers.get(command.work.worker)
    is_registration = not (command.work.is_beat or command.work.is_closed)
    if worker is not None and is_registration and worker.row.user not in ("", who.user):
        return refused or PERMISSION_DENIED  # even root is refused: a worker has exactly one owner
    if refused is not None or table.is_root(who.user):
        return refused
    for queue in dict.fromkeys([*_written(command, rows), *_awaiting(command, rows)]):
        refused = refused or refuse_change(table, who, queue)
    for task in with_handlers([*_made(command), command.set_schedule.schedule.task]):
        if task.HasField("on_failure") and (queue := task.on_failure.queue) != task.queue:
            refused = refused or refuse_change(table, who, queue)
            # The failure handler receives the task's error, so the user must be allowed to read the task's queue.
            refused = refused or refuse_queue(table, who, task.queue)
    if command.complete.checkpoint.entry.kind == JournalEntry.CHILD:  # the run receives the results of its children
        for task in command.complete.tasks:
            refused = refused or refuse_queue(table, who, task.queue)
    if command.HasField("work"):
        refused = refused or refuse_worker(table, who, command.work.worker, ledger)
    if command.fail.is_leaving and command.fail.token in ledger.held:  # leaving affects all the worker's queues
        refused = refused or refuse_worker(table, who, ledger.held[command.fail.token].holder, ledger)
    return refused or refuse_work_isolated(table, _worked(command, ledger), who, ledger)


def refuse_work_isolated(table: AuthTable, queues: Iterable[str], who: Identity, ledger: Ledger) -> KvError | None:
    """Like `refuse_work`, but a consumer also needs write permission, since it takes messages from other consumers.

    With the setting `workers_need_write`, so does every worker.
    """
    distinct = list(dict.fromkeys(queues))
    refused = refuse_work(table, distinct, who, ledger)
    for queue in distinct:
        refused = refused or _refuse_jobs(table, who, queue)
        if is_subscription(queue) or table.workers_need_write:
            refused = refused or table.refuse_write(who, permission_key(queue))
    return refused


def refuse_worker(table: AuthTable, who: Identity, lease: int, ledger: Ledger) -> KvError | None:
    """If the lease belongs to a worker that the user may not control, return the error. Otherwise return None."""
    worker = ledger.workers.get(lease)
    if worker is None or worker.row.user == who.user or table.is_root(who.user):
        return None
    if worker.row.user:
        return PERMISSION_DENIED
    # The worker has no owner, since it registered without authentication or at a lower feature level.
    return refuse_work_isolated(table, worker.all_queues, who, ledger)


def _written(command: TaskCommand, rows: TaskRows) -> list[str]:
    """Return the queues whose tasks, schedules or subscriptions the request changes."""
    known = [queue_of(rows, id_) for id_ in (command.cancel.id, command.retry.id) if id_]
    made = [task.queue for task in _made(command)]
    changed = command.set_schedule.schedule
    before = [read_schedule(rows, name) for name in (changed.name, command.delete_schedule.name) if name]
    made += [schedule.task.queue for schedule in (changed, *before) if schedule is not None and schedule.name]
    named = (command.set_subscription.subscription.name, command.delete_subscription.name, command.add_dead_letter.name)
    made += [SUBSCRIPTION_QUEUE + name for name in named if name]
    return [queue for queue in known if queue is not None] + made


def _awaiting(command: TaskCommand, rows: TaskRows) -> list[str]:
    """If the request adds tasks to existing groups, return the queues of those groups' final tasks."""
    tasks = _made(command)
    named = {task.then for task in tasks if task.then} - {task.id for task in tasks if task.waits_for}
    return [queue for id_ in sorted(named) if (queue := queue_of(rows, id_)) is not None]


def _made(command: TaskCommand) -> list[Task]:
    return [*command.submit.tasks, *command.complete.tasks]


def _worked(command: TaskCommand, ledger: Ledger) -> list[str]:
    """Return the queues from which the request takes tasks, and the queues of the attempts that it reports on."""
    tokens = [command.complete.token, command.fail.token, *[beat.token for beat in command.work.beats]]
    named = [SUBSCRIPTION_QUEUE + command.add_dead_letter.name] if command.HasField("add_dead_letter") else []
    return [*command.work.queues, *named, *[ledger.held[token].queue for token in tokens if token in ledger.held]]
