"""Who may do what with the tasks of a queue: the permissions of a key say it."""

from collections.abc import Iterable
from typing import Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.ledger import Ledger
from kvstore.state.schedules import read_schedule
from kvstore.state.subscriptions import QUEUE as SUBSCRIPTIONS
from kvstore.state.subscriptions import is_subscription
from kvstore.state.task_reads import TASKS, read_task
from kvstore.state.task_rows import TaskRows

RIGHTS: Final = b"kvstore/tasks/"  # + the queue: the key whose permissions are the queue's
SUBSCRIPTION_RIGHTS: Final = b"kvstore/subscriptions/"  # + the name of a subscription, likewise


def rights_key(queue: str) -> bytes:
    if is_subscription(queue):
        return SUBSCRIPTION_RIGHTS + queue.removeprefix(SUBSCRIPTIONS).encode()
    return RIGHTS + queue.encode()


def refuse(table: AuthTable, command: TaskCommand, who: Identity, rows: TaskRows, ledger: Ledger) -> KvError | None:
    """Who puts tasks into a queue, or takes them back, must be allowed to write its key; who works, to read it. What a
    request does to keys is looked at as in any other (state/auth.py)."""
    if command.HasField("set_queue"):
        return table.refuse_root(who)
    refused = table.refuse_stale(who)
    for queue in dict.fromkeys(_written(command, rows)):
        refused = refused or table.refuse_write(who, rights_key(queue))
    if command.HasField("set_subscription"):
        source = command.set_subscription.subscription
        refused = refused or table.refuse_read(who, source.key, source.range_end)
    return refused or refuse_work(table, _worked(command, ledger), who, ledger)


def refuse_work(table: AuthTable, queues: Iterable[str], who: Identity, ledger: Ledger) -> KvError | None:
    refused = None
    for queue in dict.fromkeys(queues):
        refused = refused or table.refuse_read(who, rights_key(queue))
        source = ledger.sources.get(queue)
        if source is not None:  # who reads changes must be allowed to read the keys
            refused = refused or table.refuse_read(who, source.key, source.range_end)
    return refused


def _written(command: TaskCommand, rows: TaskRows) -> list[str]:
    """Queues that a request puts tasks into, or takes them from."""
    ids = [id_ for id_ in (command.cancel.id, command.retry.id) if id_ and rows.get(TASKS + id_.encode()) is not None]
    made = [task.queue for tasks in (command.submit.tasks, command.complete.tasks) for task in tasks]
    changed = command.set_schedule.schedule
    before = [read_schedule(rows, name) for name in (changed.name, command.delete_schedule.name) if name]
    made += [schedule.task.queue for schedule in (changed, *before) if schedule is not None and schedule.name]
    named = (command.set_subscription.subscription.name, command.delete_subscription.name)
    made += [SUBSCRIPTIONS + name for name in named if name]
    return [read_task(rows, id_).queue for id_ in ids] + made


def _worked(command: TaskCommand, ledger: Ledger) -> list[str]:
    """Queues that it takes work from, or ends attempts of."""
    tokens = [command.complete.token, command.fail.token, *[beat.token for beat in command.work.beats]]
    return [*command.work.queues, *[ledger.held[token].queue for token in tokens if token in ledger.held]]
