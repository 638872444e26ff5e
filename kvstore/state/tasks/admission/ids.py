"""Keeps the task ids and the schedule names of different queues apart.

All task ids share one namespace, but permissions are by queue, so taking an id must not affect another queue's tasks.
If a task's id is taken by a task of another queue, it is created under a qualified id, which no client may choose.

From LEVEL_TASK_INDEX on, an id or a name is looked up in the queues that its user may read or write. Programs hold the
ids that Submit has returned, so the task with exactly that id is preferred, unless the request asks to refuse an id
with several matches, as kvctl does. The qualified form always selects one queue.

For example, if queue `a` has a task `x`, then a task `x` that is submitted to queue `b` is stored as `qualified("b",
"x")`. Its *plain* id, which `asked_id` returns, is still `x`. A user who may use only `b` finds it under either id.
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
from kvstore.state.tasks.admission.permissions import refuse_reading_queue, refuse_writing_queue
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.redirects import follow
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.aliases import FURTHER_QUEUES, read_aliases
from kvstore.state.tasks.tables.schedules import SCHEDULES, has_schedule, read_schedule, stored_name

MATCHES_MAX: Final = 10  # how many matches of an ambiguous name are read and reported

Matches = dict[str, str]  # the stored ids or names that a user can mean, by queue


def id_in_queue(rows: TaskRows, queue: str, id_: str) -> str:
    """Return the id that the task has or will get in this queue: `id_`, or a qualified id if `id_` is taken."""
    qualified_id = qualified(queue, id_)
    if queue_of(rows, qualified_id) == queue:  # the task keeps its qualified id even if the plain id is free again
        return qualified_id
    return id_ if queue_of(rows, id_) in (None, queue) else qualified_id


def qualify_taken_ids(rows: TaskRows, request: TaskSubmitRequest | TaskCompleteRequest) -> None:
    """Replace the ids of a request's tasks by `id_in_queue`, including the references in `then` and in signals."""
    tasks = request.tasks[:]
    if not tasks:
        return

    by_old_id = {task.id: task for task in tasks}
    for task in tasks:
        task.id = id_in_queue(rows, task.queue, task.id)
    for task in tasks:
        # `then` names the final task of a group, which is a task with `waits_for`.
        if task.then in by_old_id and by_old_id[task.then].waits_for:
            task.then = by_old_id[task.then].id
    for signal in signals_in(all_ops(txn_of(request))):
        if signal.id in by_old_id:
            signal.id = by_old_id[signal.id].id


def id_to_change(rows: TaskRows, table: AuthTable, user: str, id_: str, must_be_unique: bool) -> str:
    """Return the stored id of the task that the user means. Raises KvError."""
    matches = _matching_tasks(rows, table, user, id_, must_be_unique)
    if not matches and queue_of(rows, id_) is None:
        return follow(rows, id_)  # the id of a skipped duplicate leads to the task that has its unique key
    if id_ in matches.values() and not must_be_unique:
        return id_
    return _single_match("task", id_, matches)


def id_to_read(store: MvccStore, who: Identity, id_: str, must_be_unique: bool = False) -> str:
    """Like `id_to_change`, for a query."""
    if store.feature_level < schema.LEVEL_TASK_INDEX:
        return id_
    if (refused := store.auth.refuse_stale(who)) is not None:
        raise refused.fresh()
    return id_to_change(TaskRows(store), store.auth, who.user, id_, must_be_unique)


def resolve_names(rows: TaskRows, table: AuthTable, user: str, command: TaskCommand) -> None:
    """Replace the id or the name in a command by the stored one, and set a schedule's creator. Raises KvError."""
    kind = command.WhichOneof("command")
    if kind in ("cancel", "retry"):
        request = getattr(command, kind)
        # `is_exact` has three states. True: take the id as it is. False: look it up, and refuse several matches. Unset:
        # look it up, and prefer the task with exactly this id.
        if not request.is_exact:
            request.id = id_to_change(rows, table, user, request.id, must_be_unique=request.HasField("is_exact"))
    elif kind == "delete_schedule":
        deletion = command.delete_schedule
        deletion.name = _schedule_to_delete(rows, table, user, deletion.name, deletion.owner)
    elif kind == "set_schedule":
        schedule = command.set_schedule.schedule
        schedule.name = _schedule_to_set(rows, table, user, schedule.name, schedule.task.queue)
        schedule.creator = _schedule_or_empty(rows, schedule.name).creator
        if table.enabled and not schedule.creator:
            schedule.creator = user


def _schedule_to_delete(rows: TaskRows, table: AuthTable, user: str, name: str, owner: str) -> str:
    """Among the schedules with this name, prefer those of the app `owner`, and then those that the user may change."""
    matches = _matching_schedules(rows, table, user, name)
    if owner:
        owned = {queue: stored for queue, stored in matches.items() if _schedule_or_empty(rows, stored).owner == owner}
        if owned:
            return _single_match("schedule", name, owned)
    changeable = _changeable(table, user, matches)
    if changeable:
        return _single_match("schedule", name, changeable)
    return _single_match("schedule", name, matches)


def _schedule_to_set(rows: TaskRows, table: AuthTable, user: str, name: str, queue: str) -> str:
    """Return the stored name under which to write a schedule.

    The first choice is this queue's schedule with that name. The second is a schedule with that name in another queue,
    which the user thereby moves to this queue. If there is neither, the result is a name that is not in use.
    """
    qualified_name = stored_name(name, queue)
    if has_schedule(rows, qualified_name):
        return qualified_name

    matches = _matching_schedules(rows, table, user, name)
    movable = _changeable(table, user, matches)
    if table.is_root(user):
        # Root may change every schedule, but must not move one to a queue where its creator can no longer change it.
        for old_queue, stored in list(movable.items()):
            creator = _schedule_or_empty(rows, stored).creator
            locks_creator_out = _may_change(table, creator, old_queue) and not _may_change(table, creator, queue)
            if locks_creator_out:
                del movable[old_queue]

    if queue in matches:
        return matches[queue]
    if movable:
        return _single_match("schedule", name, movable)
    return qualified_name if has_schedule(rows, name) else name


def _changeable(table: AuthTable, user: str, matches: Matches) -> Matches:
    return {queue: stored for queue, stored in matches.items() if _may_change(table, user, queue)}


def _schedule_or_empty(rows: TaskRows, stored: str) -> TaskSchedule:
    return read_schedule(rows, stored) or TaskSchedule()


def _matching_tasks(rows: TaskRows, table: AuthTable, user: str, id_: str, must_be_unique: bool) -> Matches:
    """Return the tasks that the user can mean by an id: the one stored under it, and those with a qualified form."""
    matches = _exact_match(table, user, id_, partial(queue_of, rows))
    prefix, plain_id_queues = read_aliases(rows, id_)
    if not plain_id_queues:
        return matches  # the queues that have had a plain id are recorded only while it has qualified forms

    # Suppose that queue `a` has had the plain id `x`, and that queue `b` has a qualified `x`. A user who may use only
    # `b` must mean the task in `b`. A user of both queues may mean the task in `a`, even after it has been deleted, so
    # for that user `x` never selects the task in `b`. That task is then listed only to report the id as ambiguous.
    reports_ambiguity = must_be_unique and bool(matches)
    # FURTHER_QUEUES stands for queues that were too many to record, any of which may be the user's.
    usable_plain_queues = {
        queue for queue in plain_id_queues if queue == FURTHER_QUEUES or _may_use(table, user, queue)
    }
    for queue in _usable_queues_under(rows, table, user, prefix, MATCHES_MAX):
        may_mean_other_task = bool(usable_plain_queues - {queue})
        if reports_ambiguity or not may_mean_other_task:
            matches[queue] = qualified(queue, id_)
    return matches


def _matching_schedules(rows: TaskRows, table: AuthTable, user: str, name: str) -> Matches:
    def queue_of_schedule(stored: str) -> str | None:
        return _schedule_or_empty(rows, stored).task.queue or None

    matches = _exact_match(table, user, name, queue_of_schedule)
    plain_name = asked_id(name)
    prefix = SCHEDULES + stored_name(plain_name, queue="").encode()
    # A qualified name means one particular queue, which need not be among the first MATCHES_MAX.
    count = MATCHES_MAX if name == plain_name else SCHEDULES_MAX
    for queue in _usable_queues_under(rows, table, user, prefix, count):
        if name in (plain_name, qualified(queue, plain_name)):
            matches[queue] = stored_name(plain_name, queue)
    return matches


def _exact_match(table: AuthTable, user: str, name: str, queue_by_name: Callable[[str], str | None]) -> Matches:
    """Find the task or schedule that is stored under this name, if the user may use its queue.

    The name `qualified("a", "x")` also finds what is stored under the plain name `x`, provided that it is in queue `a`.
    """
    for stored in dict.fromkeys((name, asked_id(name))):
        queue = queue_by_name(stored)
        if queue is not None and name in (stored, qualified(queue, stored)):
            return {queue: stored} if _may_use(table, user, queue) else {}
    return {}


def _may_use(table: AuthTable, user: str, queue: str) -> bool:
    may_read = refuse_reading_queue(table, Identity(user, table.revision), queue) is None
    return may_read or _may_change(table, user, queue)


def _may_change(table: AuthTable, user: str, queue: str) -> bool:
    return refuse_writing_queue(table, Identity(user, table.revision), queue) is None


def _usable_queues_under(rows: TaskRows, table: AuthTable, user: str, prefix: bytes, count: int) -> list[str]:
    """Return about `count` queues that the user may use, among those whose names follow `prefix` in a row's key."""
    queues: list[str] = []
    end = QUEUE_KEYS + b"\xff"
    # Permissions are ranges of keys QUEUE_KEYS + queue. Translate each into a range of rows `prefix` + queue.
    for low, high in table.readable(user, QUEUE_KEYS, end, or_writable=True):
        low_row = prefix + low.removeprefix(QUEUE_KEYS)
        high_row = prefix + (high or end).removeprefix(QUEUE_KEYS)
        for row, _ in rows.scan(low_row, high_row, count):
            queue = row.removeprefix(prefix).decode()
            if _may_use(table, user, queue):
                queues.append(queue)
        if len(queues) >= count:
            break
    return queues


def _single_match(noun: str, name: str, matches: Matches) -> str:
    """Return the stored name of the only match. Raises KvError if there are several."""
    if not matches:
        return name  # the request then fails as denied or not found, as older workers expect
    queues = list(matches)
    if len(queues) > 1:
        choices = ", ".join([f"{qualified(queue, name)} (queue {queue})" for queue in queues[:MATCHES_MAX]])
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: several queues have a {noun} {name}; use one of {choices}")
    return matches[queues[0]]
