"""Task groups: the final task of a group starts when all its members have completed.

The final task is created first, with the number of members in `waits_for`. Each member names it in `then`.

If a member is dead-lettered or cancelled, the final task fails too. If that member is retried and completes, the final
task starts after all. With `allow_failures`, it instead starts when all members have finished, in whatever state.

    g FINAL_TASK_ID   -> COUNT SERIAL    how many members the final task still waits for
    b MEMBER_ID       -> IDENTITY        the group to which a member belongs; from levels.ISOLATION on

A later group may reuse the id of a deleted final task. So each group has a unique *serial*, such as "<zero byte>42".
Its *identity* is the final task's queue and the serial: "mail<zero byte>42". Below levels.TRANSACTIONS, serials are "".
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.rows import TaskRows

NO_GROUP: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: `then` must name a task that is still waiting for its group"
)
GROUP_TAKEN: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: a task of the new group has the id of an existing task, so it would never complete",
)
GROUPS: Final = b"g"  # row prefixes
_MEMBERS: Final = b"b"
_COUNT: Final = Struct(">I")


def is_in_group(task: Task) -> bool:
    """Whether the task is a member of a group, or its final task."""
    return bool(task.then or task.waits_for)


@final
class Groups:
    """Reads and writes the rows above. Putting None deletes a row."""

    def __init__(self, rows: TaskRows) -> None:
        self._rows = rows

    def check(self, tasks: Sequence[Task]) -> None:
        """Raise KvError unless each task's `then` names the final task of a group that is new or still incomplete."""
        new_final_task_ids = {task.id for task in tasks if task.waits_for}
        for final_task_id in {task.then for task in tasks if task.then}:
            if final_task_id not in new_final_task_ids and self.pending_count(final_task_id) is None:
                raise NO_GROUP.fresh()

    def open(self, final_task: Task, serial: str) -> None:
        """Begin a group, all of whose members are still pending."""
        self._rows.put(GROUPS + final_task.id.encode(), _COUNT.pack(final_task.waits_for) + serial.encode())

    def serial(self, final_task_id: str) -> str:
        """Return the serial of a group, or "" if its final task is not waiting."""
        value = self._rows.get(GROUPS + final_task_id.encode()) or b""
        return value[_COUNT.size :].decode()

    def _set_pending_count(self, final_task_id: str, pending: int) -> None:
        row = GROUPS + final_task_id.encode()
        if pending > 0:
            self._rows.put(row, _COUNT.pack(pending) + self.serial(final_task_id).encode())
        else:
            self._rows.put(row, None)

    def pending_count(self, final_task_id: str) -> int | None:
        """Return how many members a final task still waits for, or None if it is not waiting."""
        value = self._rows.get(GROUPS + final_task_id.encode())
        return None if value is None else int(_COUNT.unpack_from(value)[0])

    def count_down(self, final_task_id: str) -> bool:
        """Count one completed task of the group. Returns True if no more are outstanding."""
        pending = self.pending_count(final_task_id)
        if pending is None:
            return False
        self._set_pending_count(final_task_id, pending - 1)
        return pending == 1

    def count_up(self, final_task_id: str) -> None:
        """Make a final task wait for one more task. Call it when a task that was counted as finished is retried."""
        self._set_pending_count(final_task_id, (self.pending_count(final_task_id) or 0) + 1)

    def bind(self, member_id: str, identity: str) -> None:
        """Record a task's group, so that the task is not counted for a later group with the same final task id."""
        self._rows.put(_MEMBERS + member_id.encode(), identity.encode())

    def bound_group(self, member_id: str) -> str | None:
        """Return the identity that `bind` has recorded for a task, if any."""
        value = self._rows.get(_MEMBERS + member_id.encode())
        return None if value is None else value.decode()

    def unbind(self, member_id: str) -> None:
        if self.bound_group(member_id) is not None:
            self._rows.put(_MEMBERS + member_id.encode(), None)

    def remove(self, final_task_id: str) -> None:
        if self.pending_count(final_task_id) is not None:
            self._rows.put(GROUPS + final_task_id.encode(), None)
