"""Finds the schedule that a user means by a name, although several queues may have a schedule with that name.

Suppose that queue `a` has a schedule `daily`, and queue `b` then gets one too. The second has three names:

    plain       daily                        what its user has called it
    qualified   kvstore/id/HASH_OF_B/daily   how a user of both queues selects it
    stored      daily SEPARATOR b            the name of its row

The first schedule is stored under its plain name.
"""

from typing import final

from kvstore.auth.table import AuthTable
from kvstore.common.queues.task_rules import asked_id, qualified
from kvstore.pb.tasks_pb2 import TaskSchedule
from kvstore.queues.state.tasks.admission.limits import SCHEDULES_MAX
from kvstore.queues.state.tasks.admission.lookup import MATCHES_MAX, Matches, QueueAccess, exact_match, single_match
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.schedules import SCHEDULES, has_schedule, read_schedule, stored_name


@final
class ScheduleNames:
    """Resolves names for one user. An ambiguous name raises KvError."""

    def __init__(self, rows: TaskRows, table: AuthTable, user: str) -> None:
        self._rows = rows
        self._table = table
        self._user = user
        self._access = QueueAccess(table, user)

    def name_to_delete(self, name: str, owner: str) -> str:
        """Return a stored name. Prefer the schedules of the app `owner`, and then those that the user may change."""
        matches = self._matches(name)
        owned: Matches = {}
        if owner:
            owned = {queue: stored for queue, stored in matches.items() if self._read(stored).owner == owner}
        return single_match("schedule", name, owned or self._changeable(matches) or matches)

    def name_to_set(self, name: str, queue: str) -> str:
        """Return the stored name under which to write a schedule of this queue."""
        name_with_queue = stored_name(name, queue)
        if has_schedule(self._rows, name_with_queue):
            return name_with_queue
        matches = self._matches(name)
        if queue in matches:
            return matches[queue]

        # The queue has no such schedule. Move one here from another queue, or else take a name that is free.
        movable = self._movable(matches, queue)
        if movable:
            return single_match("schedule", name, movable)
        return name_with_queue if has_schedule(self._rows, name) else name

    def creator_of(self, stored: str) -> str:
        return self._read(stored).creator

    def _movable(self, matches: Matches, new_queue: str) -> Matches:
        changeable = self._changeable(matches)
        if not self._table.is_root(self._user):
            return changeable

        # Root may change every schedule, but must not move one to a queue where its creator can no longer change it.
        movable: Matches = {}
        for old_queue, stored in changeable.items():
            creator = QueueAccess(self._table, self.creator_of(stored))
            locks_creator_out = creator.may_change(old_queue) and not creator.may_change(new_queue)
            if not locks_creator_out:
                movable[old_queue] = stored
        return movable

    def _changeable(self, matches: Matches) -> Matches:
        return {queue: stored for queue, stored in matches.items() if self._access.may_change(queue)}

    def _matches(self, name: str) -> Matches:
        """Return the stored names that the user can mean by a plain or a qualified name, by queue."""
        matches = exact_match(self._access, name, self._queue_of)  # the schedule that is stored under its plain name

        # The row keys of all others are `row_prefix` followed by their queue.
        plain_name = asked_id(name)  # strips the qualifier, if there is one
        row_prefix = SCHEDULES + stored_name(plain_name, queue="").encode()
        if name == plain_name:
            queues = self._access.usable_queues(self._rows, row_prefix, MATCHES_MAX)  # enough to report an ambiguity
        else:
            # A qualified name has only a hash of its queue, so every queue must be tried.
            all_queues = self._access.usable_queues(self._rows, row_prefix, SCHEDULES_MAX)
            queues = [queue for queue in all_queues if name == qualified(queue, plain_name)]
        for queue in queues:
            matches[queue] = stored_name(plain_name, queue)
        return matches

    def _queue_of(self, stored: str) -> str | None:
        return self._read(stored).task.queue or None

    def _read(self, stored: str) -> TaskSchedule:
        """Return the schedule, or an empty one if it does not exist."""
        return read_schedule(self._rows, stored) or TaskSchedule()
