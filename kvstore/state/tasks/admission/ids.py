"""Keeps the task ids and the schedule names of different queues apart.

All task ids share one namespace, but permissions are by queue, so taking an id must not affect another queue's tasks.
If a task's id is taken by a task of another queue, it is created under a qualified id, which no client may choose.

From LEVEL_TASK_INDEX on, an id or a name is looked up in the queues that its user may read or write. Programs hold the
ids that Submit has returned, so the task with exactly that id is preferred, unless the request asks to refuse an id
with several matches, as kvctl does. The qualified form always selects one queue.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.common.task_rules import asked_id, qualified
from kvstore.common.transactions import all_ops, signals_in, txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteRequest, TaskSchedule, TaskSubmitRequest
from kvstore.state.tasks.admission.limits import SCHEDULES_MAX
from kvstore.state.tasks.admission.permissions import refuse_change, refuse_queue
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.redirects import follow
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.aliases import read_aliases
from kvstore.state.tasks.tables.schedules import SCHEDULES, has_schedule, read_schedule, stored_name

MATCHES_MAX: Final = 10  # how many matches of an ambiguous name are read and reported


def id_in_queue(rows: TaskRows, queue: str, id_: str) -> str:
    """Return the id that the task has or will get in this queue: `id_`, or a qualified id if `id_` is taken."""
    other = qualified(queue, id_)
    if queue_of(rows, other) == queue:  # the task keeps its qualified id even if the plain id is free again
        return other
    return id_ if queue_of(rows, id_) in (None, queue) else other


def isolate(rows: TaskRows, request: TaskSubmitRequest | TaskCompleteRequest) -> None:
    """Replace the ids of a request's tasks by `id_in_queue`, including the references in `then` and in signals."""
    tasks = request.tasks[:]
    by_old_id = {task.id: task for task in tasks}
    for task in tasks:
        task.id = id_in_queue(rows, task.queue, task.id)
    for task in tasks:
        if task.then in by_old_id and by_old_id[task.then].waits_for:
            task.then = by_old_id[task.then].id
    for signal in signals_in(all_ops(txn_of(request))) if tasks else ():
        signal.id = by_old_id.get(signal.id, signal).id


def id_to_change(rows: TaskRows, table: AuthTable, user: str, id_: str, must_be_unique: bool) -> str:
    """Return the stored id of the task that the user means. Raises KvError."""
    found = _tasks(rows, table, user, id_, must_be_unique)
    if not found and queue_of(rows, id_) is None:
        return follow(rows, id_)
    return id_ if id_ in found.values() and not must_be_unique else _only("task", id_, found)


def id_to_read(store: MvccStore, who: Identity, id_: str, must_be_unique: bool = False) -> str:
    """Like `id_to_change`, for a query."""
    if store.feature_level < schema.LEVEL_TASK_INDEX:
        return id_
    if (refused := store.auth.refuse_stale(who)) is not None:
        raise refused.fresh()
    return id_to_change(TaskRows(store), store.auth, who.user, id_, must_be_unique)


def resolve(rows: TaskRows, table: AuthTable, user: str, command: TaskCommand) -> None:
    """Replace the id or the name in a command by the stored one. Raises KvError."""
    kind = command.WhichOneof("command")
    if kind in ("cancel", "retry") and not (request := getattr(command, kind)).is_exact:
        request.id = id_to_change(rows, table, user, request.id, request.HasField("is_exact"))
    elif kind == "delete_schedule":
        name = command.delete_schedule.name
        owner = command.delete_schedule.owner
        found = _schedules(rows, table, user, name)
        owned = {queue: one for queue, one in found.items() if owner and _schedule(rows, one).owner == owner}
        command.delete_schedule.name = _only("schedule", name, owned or _changeable(table, user, found) or found)
    elif kind == "set_schedule":
        wanted = command.set_schedule.schedule
        wanted.name = _schedule_to_set(rows, table, user, wanted.name, wanted.task.queue)
        wanted.creator = _schedule(rows, wanted.name).creator or (user if table.enabled else "")


def _schedule_to_set(rows: TaskRows, table: AuthTable, user: str, name: str, queue: str) -> str:
    """Return the schedule of this queue, or else the one that the user moves to this queue, or else a free name."""
    other = stored_name(name, queue)
    if has_schedule(rows, other):
        return other
    found = _schedules(rows, table, user, name)
    movable = _changeable(table, user, found)
    for one, stored in list(movable.items()) if table.is_root(user) else ():
        creator = _schedule(rows, stored).creator
        if list(_changeable(table, creator, {one: "", queue: ""})) == [one]:
            del movable[one]  # its team would lose it
    if queue in found or movable:
        return found.get(queue) or _only("schedule", name, movable)
    return other if has_schedule(rows, name) else name


def _changeable(table: AuthTable, user: str, found: dict[str, str]) -> dict[str, str]:
    who = Identity(user, table.revision)
    return {queue: stored for queue, stored in found.items() if refuse_change(table, who, queue) is None}


def _schedule(rows: TaskRows, stored: str) -> TaskSchedule:
    return read_schedule(rows, stored) or TaskSchedule()


# The next two functions return the stored ids or names that the user can mean, keyed by queue.


def _tasks(rows: TaskRows, table: AuthTable, user: str, id_: str, wants_all: bool) -> dict[str, str]:
    found = _exact(table, user, id_, partial(queue_of, rows))
    wants_all = wants_all and bool(found)  # to report an ambiguous id, never to select another task
    prefix, holders = read_aliases(rows, id_)
    # If the plain id was in one of the user's own queues, a program may still hold it after it has expired.
    own = {queue for queue in holders if not queue or _may_use(table, user, queue)}
    for queue in _queues_under(rows, table, user, prefix) if holders else ():
        if wants_all or own <= {queue}:
            found[queue] = qualified(queue, id_)
    return found


def _schedules(rows: TaskRows, table: AuthTable, user: str, name: str) -> dict[str, str]:
    given = asked_id(name)
    found = _exact(table, user, name, lambda one: _schedule(rows, one).task.queue or None)
    for queue in _queues_under(rows, table, user, SCHEDULES + stored_name(given, "").encode(), given != name):
        if name in (given, qualified(queue, given)):
            found[queue] = stored_name(given, queue)
    return found


def _exact(table: AuthTable, user: str, name: str, queue_by_name: Callable[[str], str | None]) -> dict[str, str]:
    """Find what is stored under this name. A qualified name also finds what has kept the plain name in its queue."""
    for stored in dict.fromkeys((name, asked_id(name))):
        queue = queue_by_name(stored)
        if queue is not None and name in (stored, qualified(queue, stored)):
            return {queue: stored} if _may_use(table, user, queue) else {}
    return {}


def _may_use(table: AuthTable, user: str, queue: str) -> bool:
    who = Identity(user, table.revision)
    return refuse_queue(table, who, queue) is None or refuse_change(table, who, queue) is None


def _queues_under(rows: TaskRows, table: AuthTable, user: str, prefix: bytes, wants_all: bool = False) -> list[str]:
    """Return the first queues that the user may use, among those whose names follow `prefix` in a row's key."""
    found: list[str] = []
    count = SCHEDULES_MAX if wants_all else MATCHES_MAX
    end = QUEUE_KEYS + b"\xff"
    for low, high in table.readable(user, QUEUE_KEYS, end, or_writable=True):
        bounds = [prefix + key.removeprefix(QUEUE_KEYS) for key in (low, high or end)]
        queues = [row.removeprefix(prefix).decode() for row, _ in rows.scan(bounds[0], bounds[1], count)]
        found += [queue for queue in queues if _may_use(table, user, queue)]
        if len(found) >= count:
            break
    return found


def _only(what: str, name: str, found: dict[str, str]) -> str:
    """Without a match, return the name. Its request then fails as denied or not found, as older workers expect."""
    if len(found) > 1:
        choices = ", ".join([f"{qualified(queue, name)} (queue {queue})" for queue in list(found)[:MATCHES_MAX]])
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: several queues have a {what} {name}; use one of {choices}")
    return next(iter(found.values()), name)
