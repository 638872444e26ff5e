"""Task groups: the final task of a group starts when all the others have completed.

    g ID                  -> COUNT SERIAL    how many tasks this final task still waits for
    b ID                  -> QUEUE SERIAL    the identity of this task's group; from LEVEL_ISOLATION on

The queue of the final task and the serial tell a group from a later one with the same id. The serial is a zero byte and
a decimal number, and is empty below LEVEL_TRANSACTIONS.

The final task is created first, so that the others can name it in `then`. If one of the others is dead-lettered or
cancelled, the final task fails too. It starts automatically once that task has been retried and has completed.
A final task with `allow_failures` instead starts when all the others have finished, in whatever state.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.rows import TaskRows

NO_GROUP: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: `then` must name a task that is still waiting for its group"
)
GROUP_TAKEN: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: a task of the new group has the id of an existing task, so it would never complete",
)
GROUPS: Final = b"g"  # the row prefix
_BOUND: Final = b"b"
_COUNT: Final = Struct(">I")


def is_in_group(task: Task) -> bool:
    """Whether the task is a member of a group, or its final task."""
    return bool(task.then or task.waits_for)


@final
class Groups:
    def __init__(self, rows: TaskRows) -> None:
        self._rows = rows

    def check(self, tasks: Sequence[Task]) -> None:
        """Raise KvError unless each task's `then` names the final task of a group that is new or still incomplete."""
        new = {task.id for task in tasks if task.waits_for}
        for final_task_id in {task.then for task in tasks if task.then}:
            if final_task_id not in new and self.pending_count(final_task_id) is None:
                raise NO_GROUP.fresh()

    def open(self, task: Task, serial: str) -> None:
        self._rows.put(GROUPS + task.id.encode(), _COUNT.pack(task.waits_for) + serial.encode())

    def serial(self, id_: str) -> str:
        value = self._rows.get(GROUPS + id_.encode()) or b""
        return value[_COUNT.size :].decode()

    def _set_pending_count(self, id_: str, pending: int) -> None:
        row = GROUPS + id_.encode()
        if pending > 0:
            self._rows.put(row, _COUNT.pack(pending) + self.serial(id_).encode())
        else:
            self._rows.put(row, None)

    def pending_count(self, id_: str) -> int | None:
        """Return how many tasks of its group the task `id_` still waits for, or None if it is not waiting."""
        value = self._rows.get(GROUPS + id_.encode())
        return None if value is None else int(_COUNT.unpack_from(value)[0])

    def count_down(self, id_: str) -> bool:
        """Count one completed task of the group. Returns True if no more are outstanding."""
        pending = self.pending_count(id_)
        if pending is None:
            return False
        self._set_pending_count(id_, pending - 1)
        return pending == 1

    def count_up(self, id_: str) -> None:
        """Make a final task wait for one more task. Call it when a task that was counted as finished is retried."""
        self._set_pending_count(id_, (self.pending_count(id_) or 0) + 1)

    def bind(self, id_: str, identity: str) -> None:
        """Record a task's group, so that the task is not counted for a later group with the same final task id."""
        self._rows.put(_BOUND + id_.encode(), identity.encode())

    def bound_group(self, id_: str) -> str | None:
        value = self._rows.get(_BOUND + id_.encode())
        return None if value is None else value.decode()

    def unbind(self, id_: str) -> None:
        if self.bound_group(id_) is not None:
            self._rows.put(_BOUND + id_.encode(), None)

    def remove(self, id_: str) -> None:
        if self.pending_count(id_) is not None:
            self._rows.put(GROUPS + id_.encode(), None)
