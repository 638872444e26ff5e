"""Task groups: the last task of a group starts when all the others have completed.

    g ID                  -> the number of tasks that this last task still waits for
    b ID                  -> the queue of the last task of this task's group; from LEVEL_GUARDED on

The last task is created first, so that the others can name it in `then`. If one of the others is dead-lettered or
cancelled, the last task fails too. It starts automatically once that task has been retried and has completed.
A last task with `allow_failures` instead starts when all the others have finished, in whatever state.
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


@final
class Groups:
    def __init__(self, rows: TaskRows) -> None:
        self._rows = rows

    def check(self, tasks: Sequence[Task]) -> None:
        """Raise KvError if `then` of a new task does not name a task that is waiting for its group."""
        new = {task.id for task in tasks if task.waits_for}
        for then in {task.then for task in tasks if task.then}:
            if then not in new and self.left(then) is None:
                raise NO_GROUP.fresh()

    def open(self, task: Task) -> None:
        self._rows.put(GROUPS + task.id.encode(), _COUNT.pack(task.waits_for))

    def left(self, id_: str) -> int | None:
        """Return how many tasks this last task still waits for, or None if it is not waiting."""
        found = self._rows.get(GROUPS + id_.encode())
        return None if found is None else int(_COUNT.unpack(found)[0])

    def one_done(self, id_: str) -> bool:
        """Count one completed task of the group. Returns True if no more are outstanding."""
        left = self.left(id_)
        if left is None:
            return False
        self._rows.put(GROUPS + id_.encode(), _COUNT.pack(left - 1) if left > 1 else None)
        return left == 1

    def one_retried(self, id_: str) -> None:
        """Wait again for a task that was counted when it failed."""
        self._rows.put(GROUPS + id_.encode(), _COUNT.pack((self.left(id_) or 0) + 1))

    def bind(self, id_: str, last_queue: str) -> None:
        """Let the task count only for a last task in this queue, even if another queue reuses that one's id."""
        self._rows.put(_BOUND + id_.encode(), last_queue.encode())

    def bound_queue(self, id_: str) -> str | None:
        found = self._rows.get(_BOUND + id_.encode())
        return None if found is None else found.decode()

    def unbind(self, id_: str) -> None:
        if self.bound_queue(id_) is not None:
            self._rows.put(_BOUND + id_.encode(), None)

    def remove(self, id_: str) -> None:
        if self.left(id_) is not None:
            self._rows.put(GROUPS + id_.encode(), None)
