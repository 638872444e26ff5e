"""Keeps the task ids and the schedule names of different queues apart.

All task ids share one namespace, but permissions are by queue, so taking an id must not affect another queue's tasks.
If a task's id is taken by a task of another queue, it is created under a qualified id, which no client may choose.

From levels.TASK_INDEX on, an id or a name is looked up in the queues that its user may read or write:

- A qualified id always selects one queue.
- Otherwise the task with exactly that id is preferred, since programs hold the ids that Submit has returned.
- With `must_be_unique`, which kvctl asks for, an id with several matches is refused instead.

For example, if queue `a` has a task `x`, then a task `x` that is submitted to queue `b` is stored as `qualified("b",
"x")`. Its *plain* id is still `x`. A user who may use only `b` finds it under either id.

Runs and children are tasks too. As a user sees it:

- An id that a program derives from a qualified one loses `kvstore/id/`.
- The filter `prefix="order-"` matches a task under its qualified id too. A prefix is compared with the qualified id
  itself only if it begins with `kvstore/id/`.
- With several matches, deleting a task fails. So does cancelling, retrying or signalling it with kvctl or
  `exact=False`. Other requests take the task for which Submit has returned this id, or else fail.
- If the only task with an id is another team's, a request for it is denied.
- With several matches, pausing or deleting a schedule fails unless a queue is given. Deletion takes the only one that
  the user may change.
- Setting a schedule replaces the one in the same queue. In a new queue, it moves the one with that name that the user
  may change, and fails if there are several. Root moves none out of the reach of the user who created it, but adds a
  second one.
"""

from functools import partial

from kvstore.auth.table import AuthTable, Identity
from kvstore.common import levels
from kvstore.common.queues.task_rules import qualified
from kvstore.common.transactions import all_ops, signals_in, txn_of
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteRequest, TaskSubmitRequest
from kvstore.queues.state.tasks.admission.lookup import MATCHES_MAX, Matches, QueueAccess, exact_match, single_match
from kvstore.queues.state.tasks.admission.schedule_names import ScheduleNames
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.redirects import follow
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.aliases import FURTHER_QUEUES, read_aliases
from kvstore.store.state.mvcc.store import MvccStore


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
    matches = _matching_tasks(rows, QueueAccess(table, user), id_, must_be_unique)
    if not matches and queue_of(rows, id_) is None:
        return follow(rows, id_)  # the id of a skipped duplicate leads to the task that has its unique key
    if id_ in matches.values() and not must_be_unique:
        return id_
    return single_match("task", id_, matches)


def id_to_read(store: MvccStore, who: Identity, id_: str, must_be_unique: bool = False) -> str:
    """Like `id_to_change`, for a query."""
    if store.feature_level < levels.TASK_INDEX:
        return id_
    if (refused := store.auth.refuse_stale(who)) is not None:
        raise refused.fresh()
    return id_to_change(TaskRows(store), store.auth, who.user, id_, must_be_unique)


def resolve_names(rows: TaskRows, table: AuthTable, user: str, command: TaskCommand) -> None:
    """Replace the id or the name in a command by the stored one, and set a schedule's creator. Raises KvError."""
    kind = command.WhichOneof("command")
    if kind in ("cancel", "retry"):
        request = getattr(command, kind)
        # `is_exact` has three states. True: no lookup. False: refuse several matches. Unset: prefer the exact id.
        if request.is_exact:
            return  # the id is the stored one already
        must_be_unique = request.HasField("is_exact")
        request.id = id_to_change(rows, table, user, request.id, must_be_unique)
    elif kind == "delete_schedule":
        deletion = command.delete_schedule
        deletion.name = ScheduleNames(rows, table, user).name_to_delete(deletion.name, deletion.owner)
    elif kind == "set_schedule":
        schedule = command.set_schedule.schedule
        names = ScheduleNames(rows, table, user)
        schedule.name = names.name_to_set(schedule.name, schedule.task.queue)
        schedule.creator = names.creator_of(schedule.name)
        if table.enabled and not schedule.creator:
            schedule.creator = user


def _matching_tasks(rows: TaskRows, access: QueueAccess, id_: str, must_be_unique: bool) -> Matches:
    """Return the stored id, by queue, of each task that the user can mean: `id_` itself, and its qualified forms."""
    matches = exact_match(access, id_, partial(queue_of, rows))
    # Each queue with a qualified form of the id has a row under `alias_prefix`.
    # `plain_id_queues` are those that have, or once had, a task under the plain id.
    alias_prefix, plain_id_queues = read_aliases(rows, id_)
    if not plain_id_queues:
        return matches  # the id has no qualified forms

    # In the example above, a user of both queues who cancels `x` must not hit the task in `b`, even after the one in
    # `a` is deleted. For that user, `b` matches only in order to be listed in the error about an ambiguous id.
    reports_ambiguity = must_be_unique and bool(matches)
    for queue in access.usable_queues(rows, alias_prefix, MATCHES_MAX):
        if reports_ambiguity or not _may_mean_other_queue(access, queue, plain_id_queues):
            matches[queue] = qualified(queue, id_)
    return matches


def _may_mean_other_queue(access: QueueAccess, queue: str, plain_id_queues: list[str]) -> bool:
    """Whether another of the user's queues has had the plain id. The user may mean that task, even if it is deleted."""
    other_queues = [other for other in plain_id_queues if other != queue]
    if FURTHER_QUEUES in other_queues:
        return True  # there were too many queues to record, and any of them may be the user's
    return any(access.may_use(other) for other in other_queues)
