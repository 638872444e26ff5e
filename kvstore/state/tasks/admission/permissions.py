"""Permission checks for task queues. Each queue has a key, and the permissions on that key apply to the queue.

`refuse` has the rules of every feature level, and `refuse_isolated` those that were added with LEVEL_ISOLATION. What a
request does to keys is checked as for any other request (state/auth.py).

Each `refuse` function returns the error of the first rule that is violated, or None. So `a or b` checks both rules.

A command has exactly one of its fields set. Protobuf reads the others as empty messages, whose ids match nothing, so
the rules need not test the command's type. The ledger has the workers by lease (`workers`), the running attempts by
fencing token (`running`), and the subscriptions by the name of their queue (`subscriptions`).
"""

from collections.abc import Iterable
from typing import Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.reserved import BACKUP_QUEUE, MEMBER_QUEUE, QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.errors import PERMISSION_DENIED, KvError
from kvstore.mvcc.store import EngineReader
from kvstore.pb.tasks_pb2 import JournalEntry, Subscription, Task, TaskCommand
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription, message_key
from kvstore.state.tasks.tables.schedules import read_schedule

_NO_OWNER: Final = ""  # in place of the user who has registered a worker


def permission_key(queue: str) -> bytes:
    if is_subscription(queue):
        return SUBSCRIPTION_KEYS + queue.removeprefix(SUBSCRIPTION_QUEUE).encode()
    return QUEUE_KEYS + queue.encode()


def is_job_queue(queue: str) -> bool:
    """Whether members run the queue's tasks with the permissions of root (services/tasks/jobs.py)."""
    return queue == BACKUP_QUEUE or queue.startswith(MEMBER_QUEUE)


def _require_root_for_jobs(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    return table.refuse_root(who) if is_job_queue(queue) else None


# -- what a user may see -----------------------------------------------------------------------------


def refuse_queue(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not see the queue. Otherwise return None."""
    return table.refuse_read(who, permission_key(queue)) or _require_root_for_jobs(table, who, queue)


def refuse_task(table: AuthTable, who: Identity, task: Task, store: EngineReader) -> KvError | None:
    """Return why the user may not see the task, or None.

    A message is checked against its own key, since the subscription's keys may have changed after it was created.
    """
    if error := refuse_queue(table, who, task.queue):
        return error
    if table.enabled and is_subscription(task.queue):
        return table.refuse_read(who, message_key(store, task))
    return None


# -- what a user may change --------------------------------------------------------------------------


def refuse_change(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not add tasks to the queue, or change or signal its tasks."""
    return table.refuse_write(who, permission_key(queue)) or _require_root_for_jobs(table, who, queue)


def refuse(table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows, ledger: Ledger) -> KvError | None:
    """Return an error if the command is forbidden. Changing tasks needs write access; running them, read access."""
    if command.HasField("set_queue"):
        return table.refuse_root(who)
    if error := table.refuse_stale(who):  # users or roles may have changed since the user was identified
        return error

    for queue in dict.fromkeys(_changed_queues(command, rows)):
        if error := table.refuse_write(who, permission_key(queue)):
            return error
    if command.HasField("set_subscription"):
        return _refuse_subscribing(table, who, command.set_subscription.subscription, ledger)
    return refuse_taking_tasks(table, _consumed_queues(command, ledger), who, ledger)


def _refuse_subscribing(table: AuthTable, who: Identity, subscription: Subscription, ledger: Ledger) -> KvError | None:
    """Require read access to the subscribed keys. An update that names no keys keeps those that are stored."""
    source = subscription if subscription.key else ledger.subscriptions.get(SUBSCRIPTION_QUEUE + subscription.name)
    if source is None:
        return None
    return table.refuse_read(who, source.key, source.range_end)


def refuse_taking_tasks(table: AuthTable, queues: Iterable[str], who: Identity, ledger: Ledger) -> KvError | None:
    """Require read access to the queues and, for a consumer, to the subscribed keys."""
    for queue in dict.fromkeys(queues):
        if error := table.refuse_read(who, permission_key(queue)):
            return error
        subscription = ledger.subscriptions.get(queue)
        if subscription is None:
            continue
        if error := table.refuse_read(who, subscription.key, subscription.range_end):
            return error
    return None


def refuse_isolated(
    table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows, ledger: Ledger
) -> KvError | None:
    """Like `refuse`, plus the rules that keep the users of one queue from affecting another queue."""
    if error := refuse(table, command, who, rows, ledger):
        return error

    worker = ledger.workers.get(command.work.worker)
    has_other_owner = worker is not None and worker.row.user not in (_NO_OWNER, who.user)
    # A `work` command is a heartbeat, the closing of a worker's stream, or else a registration.
    is_registration = not (command.work.is_beat or command.work.is_closed)
    if is_registration and has_other_owner:
        return PERMISSION_DENIED  # even root is refused: a worker has exactly one owner
    if table.is_root(who.user):
        return None

    return (
        _refuse_affected_queues(table, command, who, rows)
        or _refuse_affected_worker(table, command, who, ledger)
        or refuse_taking_tasks_isolated(table, _consumed_queues(command, ledger), who, ledger)
    )


def _refuse_affected_queues(table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows) -> KvError | None:
    """Check the queues that the command changes, and those that it reaches through groups, handlers and children."""
    new_tasks = _new_tasks(command)
    for queue in dict.fromkeys([*_changed_queues(command, rows), *_final_task_queues(new_tasks, rows)]):
        if error := refuse_change(table, who, queue):
            return error

    for task in with_handlers([*new_tasks, command.set_schedule.schedule.task]):
        if task.HasField("on_failure") and task.on_failure.queue != task.queue:
            if error := refuse_change(table, who, task.on_failure.queue):
                return error
            # The failure handler receives the task's error, so the user must be allowed to read the task's queue.
            if error := refuse_queue(table, who, task.queue):
                return error

    # A workflow run receives the results of the child tasks that it starts, so the user must be allowed to read them.
    starts_children = command.complete.checkpoint.entry.kind == JournalEntry.CHILD
    if starts_children:
        for task in command.complete.tasks:
            if error := refuse_queue(table, who, task.queue):
                return error
    return None


def _refuse_affected_worker(table: AuthTable, command: TaskCommand, who: Identity, ledger: Ledger) -> KvError | None:
    if command.HasField("work"):
        return refuse_controlling_worker(table, who, command.work.worker, ledger)
    # With `is_leaving`, a failure also stops the assignments to its worker, from all of the worker's queues.
    if command.fail.is_leaving and command.fail.token in ledger.running:
        return refuse_controlling_worker(table, who, ledger.running[command.fail.token].holder, ledger)
    return None


def refuse_taking_tasks_isolated(
    table: AuthTable, queues: Iterable[str], who: Identity, ledger: Ledger
) -> KvError | None:
    """Like `refuse_taking_tasks`, but a consumer also needs write access, since it takes messages from the others.

    With the setting `workers_need_write`, so does every worker.
    """
    distinct = list(dict.fromkeys(queues))
    if error := refuse_taking_tasks(table, distinct, who, ledger):
        return error
    for queue in distinct:
        if error := _require_root_for_jobs(table, who, queue):
            return error
        if is_subscription(queue) or table.workers_need_write:
            error = table.refuse_write(who, permission_key(queue))
            if error:
                return error
    return None


def refuse_controlling_worker(table: AuthTable, who: Identity, lease: int, ledger: Ledger) -> KvError | None:
    """If the lease belongs to a worker that the user may not control, return the error. Otherwise return None."""
    worker = ledger.workers.get(lease)
    if worker is None:
        return None
    if worker.row.user == who.user or table.is_root(who.user):
        return None
    if worker.row.user != _NO_OWNER:
        return PERMISSION_DENIED
    # The worker has no owner, since it registered without authentication or at a lower feature level.
    return refuse_taking_tasks_isolated(table, worker.all_queues, who, ledger)


# -- the queues that a command involves --------------------------------------------------------------


def _changed_queues(command: TaskCommand, rows: TaskRows) -> list[str]:
    """Return the queues whose tasks, schedules or subscriptions the request changes."""
    queues = [task.queue for task in _new_tasks(command)]

    task_id = command.cancel.id or command.retry.id
    if task_id:
        queues += _queues_of_existing([task_id], rows)

    schedule = command.set_schedule.schedule
    if schedule.name:
        queues.append(schedule.task.queue)
    schedule_name = schedule.name or command.delete_schedule.name
    if schedule_name:
        stored = read_schedule(rows, schedule_name)
        if stored is not None:
            queues.append(stored.task.queue)

    for request in (command.set_subscription.subscription, command.delete_subscription, command.add_dead_letter):
        if request.name:
            queues.append(SUBSCRIPTION_QUEUE + request.name)
    return queues


def _final_task_queues(tasks: list[Task], rows: TaskRows) -> list[str]:
    """If the tasks join existing groups, return the queues of those groups' final tasks.

    A group's final task has `waits_for`, and runs after the group's other tasks, which name it in `then`.
    """
    joined_groups = {task.then for task in tasks if task.then}
    new_groups = {task.id for task in tasks if task.waits_for}
    return _queues_of_existing(sorted(joined_groups - new_groups), rows)


def _queues_of_existing(ids: list[str], rows: TaskRows) -> list[str]:
    queues = [queue_of(rows, id_) for id_ in ids]
    return [queue for queue in queues if queue is not None]


def _new_tasks(command: TaskCommand) -> list[Task]:
    return [*command.submit.tasks, *command.complete.tasks]


def _consumed_queues(command: TaskCommand, ledger: Ledger) -> list[str]:
    """Return the queues from which the request takes tasks, and the queues of the attempts that it reports on."""
    queues = list(command.work.queues)
    if command.HasField("add_dead_letter"):
        queues.append(SUBSCRIPTION_QUEUE + command.add_dead_letter.name)

    tokens = [command.complete.token, command.fail.token]
    tokens += [beat.token for beat in command.work.beats]
    queues += [ledger.running[token].queue for token in tokens if token in ledger.running]
    return queues
