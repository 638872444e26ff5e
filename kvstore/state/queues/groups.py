"""Groups of tasks: one task starts when all the others are done.

    g ID                  -> how many it still waits for
    b ID                  -> the queue of the last task of its group; from LEVEL_GUARDED on

The last task of a group is made first, so that the others can name it. When one of them dies, the last one fails as
well; it begins by itself when that one has been retried and is done.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.queues.rows import TaskRows

NO_GROUP: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: `then` names no task that waits for others, or it has started already"
)
GROUPS: Final = b"g"  # how their rows begin
_BOUND: Final = b"b"
_COUNT: Final = Struct(">I")


@final
class Groups:
    def __init__(self, rows: TaskRows) -> None:
        self._rows = rows

    def check(self, tasks: Sequence[Task]) -> None:
        """Raises KvError where new tasks name a last one that does not wait."""
        new = {task.id for task in tasks if task.waits_for}
        for then in {task.then for task in tasks if task.then}:
            if then not in new and self.left(then) is None:
                raise NO_GROUP.fresh()

    def open(self, task: Task) -> None:
        self._rows.put(GROUPS + task.id.encode(), _COUNT.pack(task.waits_for))

    def left(self, id_: str) -> int | None:
        """How many tasks it waits for; None: it does not wait."""
        found = self._rows.get(GROUPS + id_.encode())
        return None if found is None else int(_COUNT.unpack(found)[0])

    def one_done(self, id_: str) -> bool:
        """Of those that it waits for. True: it was the last of them."""
        left = self.left(id_)
        if left is None:
            return False
        self._rows.put(GROUPS + id_.encode(), _COUNT.pack(left - 1) if left > 1 else None)
        return left == 1

    def bind(self, id_: str, last_queue: str) -> None:
        """Let the task count only for a last task in this queue, even if another queue reuses that one's id."""
        self._rows.put(_BOUND + id_.encode(), last_queue.encode())

    def bound_queue(self, id_: str) -> str | None:
        found = self._rows.get(_BOUND + id_.encode())
        return None if found is None else found.decode()

    def unbind(self, id_: str) -> None:
        if self.bound_queue(id_) is not None:
            self._rows.put(_BOUND + id_.encode(), None)

    def forget(self, id_: str) -> None:
        if self.left(id_) is not None:
            self._rows.put(GROUPS + id_.encode(), None)
