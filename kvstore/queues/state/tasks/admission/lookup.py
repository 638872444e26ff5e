"""Looks up a task's id or a schedule's name among the queues that one user may use.

Several queues may have a task or schedule with the same *plain* name `x`. The *qualified* name `qualified("a", "x")`
selects the one in queue `a`, and `asked_id` turns it back into `x`.
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.queues.task_rules import asked_id, qualified
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import Code, KvError
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_queue, refuse_writing_queue
from kvstore.queues.state.tasks.rows import TaskRows

MATCHES_MAX: Final = 10  # how many matches of an ambiguous name are read and reported

Matches = dict[str, str]  # the stored ids or names that a user can mean, by queue


@final
class QueueAccess:
    """What one user may do with queues."""

    def __init__(self, table: AuthTable, user: str) -> None:
        self._table = table
        self._who = Identity(user, table.revision)

    def may_change(self, queue: str) -> bool:
        return refuse_writing_queue(self._table, self._who, queue) is None

    def may_use(self, queue: str) -> bool:
        may_read = refuse_reading_queue(self._table, self._who, queue) is None
        return may_read or self.may_change(queue)

    def usable_queues(self, rows: TaskRows, prefix: bytes, count: int) -> list[str]:
        """Return about `count` queues that the user may use, among those that have a row named `prefix` + queue."""
        queues: list[str] = []
        end = QUEUE_KEYS + b"\xff"
        # Permissions are ranges of keys QUEUE_KEYS + queue. Translate each into a range of rows.
        for low, high in self._table.readable(self._who.user, QUEUE_KEYS, end, or_writable=True):
            low_row = prefix + low.removeprefix(QUEUE_KEYS)
            high_row = prefix + (high or end).removeprefix(QUEUE_KEYS)
            for row, _ in rows.scan(low_row, high_row, count):
                queue = row.removeprefix(prefix).decode()
                if self.may_use(queue):
                    queues.append(queue)
            if len(queues) >= count:
                break
        return queues


def exact_match(access: QueueAccess, name: str, queue_by_name: Callable[[str], str | None]) -> Matches:
    """Find the task or schedule that is stored under this name, if the user may use its queue."""
    queue = queue_by_name(name)
    if queue is not None:
        return {queue: name} if access.may_use(queue) else {}

    # A qualified name also finds what its queue has stored under the plain name.
    plain_name = asked_id(name)
    if plain_name == name:
        return {}
    queue = queue_by_name(plain_name)
    if queue is None or name != qualified(queue, plain_name):
        return {}
    return {queue: plain_name} if access.may_use(queue) else {}


def single_match(noun: str, name: str, matches: Matches) -> str:
    """Return the stored name of the only match. Raises KvError if there are several."""
    if not matches:
        return name  # the request then fails as denied or not found, as it would without the lookup
    queues = list(matches)
    if len(queues) > 1:
        choices = ", ".join([f"{qualified(queue, name)} (queue {queue})" for queue in queues[:MATCHES_MAX]])
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: several queues have a {noun} {name}; use one of {choices}")
    return matches[queues[0]]
