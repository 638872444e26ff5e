"""Records which tasks one call has deleted, which it has refused, and which of those are worth another try.

The *parts* of a task are the children of a workflow run, or the members of a group for which the task is the final
task. A member has the final task's id in its field `then`. Two refusals can be lifted later in the same call:

- A task stays while one of its parts is left.
- A member stays while its final task exists and has not completed, since the final task still needs the result.
"""

from typing import final

from kvstore.client.tasks.records import Deleted, TaskInfo


@final
class DeletionProgress:
    """The outcomes so far, by task id."""

    def __init__(self) -> None:
        self.deleted: dict[str, str] = {}  # each deleted task, with the id of its parent if it has one
        self.visited: set[str] = set()  # a filter may match a task and its parts, and reused ids may form a cycle
        self._refusals: dict[str, str] = {}  # why each refused task stays
        self._deleted_by_others: set[str] = set()
        self._waiting_for_final: dict[str, TaskInfo] = {}
        self._waiting_for_parts: dict[str, tuple[TaskInfo, list[str]]] = {}  # each task with the ids of its parts

    def result(self) -> Deleted:
        parents = frozenset(parent for parent in self.deleted.values() if parent)
        return Deleted(tuple(self.deleted), self._refusals, parents)

    def mark_deleted(self, task: TaskInfo) -> None:
        self.deleted[task.id] = task.parent
        self._refusals.pop(task.id, None)

    def mark_deleted_by_others(self, task: TaskInfo) -> None:
        self._deleted_by_others.add(task.id)
        self._refusals.pop(task.id, None)

    def refuse(self, id_: str, reason: str) -> None:
        self._refusals[id_] = reason

    def retry_after_final_task(self, member: TaskInfo) -> None:
        self._waiting_for_final[member.id] = member

    def retry_after_parts(self, task: TaskInfo, part_ids: list[str]) -> None:
        self._waiting_for_parts[task.id] = task, part_ids

    def pop_unblocked(self) -> list[TaskInfo]:
        """Return the tasks whose wait is over, and let them be visited again."""
        unblocked = [member for member in self._waiting_for_final.values() if member.then in self.deleted]
        for task, part_ids in self._waiting_for_parts.values():
            if not self.blocking_part(task, part_ids):
                unblocked.append(task)

        for task in unblocked:
            self.visited.remove(task.id)
            self._waiting_for_final.pop(task.id, None)
            self._waiting_for_parts.pop(task.id, None)
        return unblocked

    def blocking_part(self, task: TaskInfo, part_ids: list[str]) -> str | None:
        """Return the id of a part that prevents the task's deletion, if there is one.

        A group member that only waits for the deletion of this task does not count, or each would wait for the other.
        """
        for id_ in part_ids:
            if id_ in self.deleted or id_ in self._deleted_by_others:
                continue
            member = self._waiting_for_final.get(id_)
            waits_for_this_task = member is not None and member.then == task.id
            if not waits_for_this_task:
                return id_
        return None
