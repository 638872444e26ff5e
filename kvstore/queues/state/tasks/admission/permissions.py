"""Permission checks for task queues. Each queue has a key, and the permissions on that key apply to the queue.

For example, a user needs write access to the key kvstore/tasks/mail to submit or cancel tasks in the queue `mail`,
read access to see them, and both to run them. What a request does to ordinary keys is checked in state/auth.py.

Each `refuse_<action>(table, who, ...)` returns the error that forbids the user `who` that action, or None if it is
allowed. So `a or b` checks both rules.

Old log entries must be replayed by the rules of their time. The two `_basic` functions hold the rules from before
levels.ISOLATION. Today's rules build on them, and also close the indirect ways to affect another user's queue: joining
its task groups, naming it for a failure handler, or taking over its workers.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common import levels
from kvstore.common.reserved import (
    BACKUP_QUEUE,
    MEMBER_QUEUE,
    SUBSCRIPTION_QUEUE,
    permission_key,
)
from kvstore.errors import PERMISSION_DENIED, KvError
from kvstore.pb.tasks_pb2 import JournalEntry, Subscription, Task, TaskCommand, TaskWorkRequest
from kvstore.queues.state.tasks.admission.commands import declaration_of
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.options import with_handlers
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription, message_key
from kvstore.store.state.mvcc.store import EngineReader

_NO_OWNER: Final = ""  # the `user` of a worker for which no owner was recorded


def is_job_queue(queue: str) -> bool:
    """Whether members run the queue's tasks with the permissions of root (operations/scheduled_jobs/worker.py)."""
    return queue == BACKUP_QUEUE or queue.startswith(MEMBER_QUEUE)


def _require_root_for_jobs(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    return table.refuse_root(who) if is_job_queue(queue) else None


# -- what a user may see or change -------------------------------------------------------------------


def refuse_reading_queue(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not see the queue. Otherwise return None."""
    return table.refuse_read(who, permission_key(queue)) or _require_root_for_jobs(table, who, queue)


def refuse_reading_task(table: AuthTable, who: Identity, task: Task, store: EngineReader) -> KvError | None:
    """Return why the user may not see the task, or None.

    A message is checked against its own key, since the subscription's keys may have changed after it was created.
    """
    if error := refuse_reading_queue(table, who, task.queue):
        return error
    if table.enabled and is_subscription(task.queue):
        return table.refuse_read(who, message_key(store, task))
    return None


def refuse_writing_queue(table: AuthTable, who: Identity, queue: str) -> KvError | None:
    """Return an error if the user may not add tasks to the queue, or change or signal its tasks."""
    return table.refuse_write(who, permission_key(queue)) or _require_root_for_jobs(table, who, queue)


# -- the basic rules, which hold at every feature level ----------------------------------------------


def refuse_command_basic(
    table: AuthTable, who: Identity, command: TaskCommand, rows: TaskRows, ledger: Ledger
) -> KvError | None:
    """Return an error if the command is forbidden. Changing tasks needs write access; running them, read access."""
    declaration = declaration_of(command)
    if declaration.sender != "user":
        return table.refuse_root(who)
    if error := table.refuse_stale(who):  # users or roles may have changed since the user was identified
        return error

    for queue in dict.fromkeys(declaration.changes(command, rows)):
        if error := table.refuse_write(who, permission_key(queue)):
            return error
    if command.HasField("set_subscription"):
        return _refuse_subscribing(table, who, command.set_subscription.subscription, ledger)
    return refuse_taking_tasks_basic(table, who, declaration.consumes(command, ledger), ledger)


def _refuse_subscribing(table: AuthTable, who: Identity, subscription: Subscription, ledger: Ledger) -> KvError | None:
    """Require read access to the subscribed keys. An update that names no keys keeps those that are stored."""
    if subscription.key:
        return table.refuse_read(who, subscription.key, subscription.range_end)
    stored = ledger.subscriptions.get(SUBSCRIPTION_QUEUE + subscription.name)
    if stored is None:
        return None
    return table.refuse_read(who, stored.key, stored.range_end)


def refuse_taking_tasks_basic(table: AuthTable, who: Identity, queues: Iterable[str], ledger: Ledger) -> KvError | None:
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


# -- the rules that levels.ISOLATION adds -------------------------------------------------------------


def refuse_command(
    table: AuthTable, who: Identity, command: TaskCommand, rows: TaskRows, ledger: Ledger
) -> KvError | None:
    """Check the basic rules, and those that keep the users of one queue from affecting another queue."""
    if error := refuse_command_basic(table, who, command, rows, ledger):
        return error

    if command.HasField("work") and _takes_over_worker(who, command.work, ledger):
        return PERMISSION_DENIED  # even root is refused: a worker has exactly one owner
    if table.is_root(who.user):
        return None

    return (
        _refuse_affecting_queues(table, who, command, rows)
        or _refuse_affecting_worker(table, who, command, ledger)
        or refuse_taking_tasks(table, who, declaration_of(command).consumes(command, ledger), ledger)
    )


def _takes_over_worker(who: Identity, request: TaskWorkRequest, ledger: Ledger) -> bool:
    """Whether the request registers a worker that another user has registered before."""
    worker = ledger.workers.get(request.worker)
    # The other requests of a worker are a heartbeat and the closing of its stream.
    is_registration = not (request.is_beat or request.is_closed)
    if is_registration and worker is not None:
        return worker.row.user not in (_NO_OWNER, who.user)
    return False


def _refuse_affecting_queues(table: AuthTable, who: Identity, command: TaskCommand, rows: TaskRows) -> KvError | None:
    """Check the queues that the command changes, and those that it reaches through groups, handlers and children."""
    new_tasks = _new_tasks(command)
    changed_queues = declaration_of(command).changes(command, rows)
    # Beyond the basic rules, this covers the groups that tasks join, and reserves the members' job queues for root.
    for queue in dict.fromkeys([*changed_queues, *_final_task_queues(new_tasks, rows)]):
        if error := refuse_writing_queue(table, who, queue):
            return error

    # A failure handler is a task too. That includes the handlers of the tasks that a schedule will create.
    defined_tasks = [command.set_schedule.schedule.task] if command.HasField("set_schedule") else new_tasks
    for task in with_handlers(defined_tasks):
        if task.HasField("on_failure") and task.on_failure.queue != task.queue:
            if error := refuse_writing_queue(table, who, task.on_failure.queue):
                return error
            # The failure handler receives the task's error, so the user must be allowed to read the task's queue.
            if error := refuse_reading_queue(table, who, task.queue):
                return error

    # A workflow run receives the results of the child tasks that it starts, so the user must be allowed to read them.
    starts_children = command.complete.checkpoint.entry.kind == JournalEntry.CHILD
    if starts_children:
        for task in command.complete.tasks:
            if error := refuse_reading_queue(table, who, task.queue):
                return error
    return None


def _refuse_affecting_worker(table: AuthTable, who: Identity, command: TaskCommand, ledger: Ledger) -> KvError | None:
    if command.HasField("work"):
        return refuse_controlling_worker(table, who, command.work.worker, ledger)
    # With `is_leaving`, a failure also stops the assignments to its worker, from all of the worker's queues.
    if command.fail.is_leaving and command.fail.token in ledger.running:
        worker_lease = ledger.running[command.fail.token].holder
        return refuse_controlling_worker(table, who, worker_lease, ledger)
    return None


def refuse_taking_tasks(table: AuthTable, who: Identity, queues: Iterable[str], ledger: Ledger) -> KvError | None:
    """Check the basic rule, and add two: job queues need root, and taking work from others needs write access."""
    distinct = list(dict.fromkeys(queues))
    if error := refuse_taking_tasks_basic(table, who, distinct, ledger):
        return error
    for queue in distinct:
        if error := _require_root_for_jobs(table, who, queue):
            return error
        if is_subscription(queue) or workers_need_write(table, ledger.level):
            error = table.refuse_write(who, permission_key(queue))
            if error:
                return error
    return None


def workers_need_write(table: AuthTable, level: int) -> bool:
    """Whether workers need write access, as consumers do at every level."""
    return level >= levels.WORKERS_WRITE or table.workers_need_write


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
    return refuse_taking_tasks(table, who, worker.all_queues, ledger)


# -- the queues that a command involves --------------------------------------------------------------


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
    """Return the tasks of a submission, or the follow-up tasks of a completion. Other commands have neither."""
    return [*command.submit.tasks, *command.complete.tasks]
