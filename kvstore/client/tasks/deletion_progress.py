"""Records which tasks one call has deleted, which it has refused, and which of those are worth another try.

The *parts* of a task are the children of a workflow run, or the members of a group for which the task is the final
task. A member has the final task's id in its field `then`. In two cases, the same call may retry a refused task:

- A task cannot be deleted until all of its parts are deleted.
- A member cannot be deleted while its final task exists and has not completed, since that task needs its result.
"""

from typing import final

from kvstore.client.tasks.records import Deleted, TaskInfo


@final
class DeletionProgress:
    """The outcomes so far, by task id."""

    def __init__(self) -> None:
        self.deleted: dict[str, str] = {}  # each deleted task, with the id of its parent if it has one
        # The tasks that have been examined. A task can be reached twice, because a filter may match both a task and its
        # parts, and because reused ids may form a cycle.
        self.visited: set[str] = set()
        self._refusals: dict[str, str] = {}  # the reason why each refused task was not deleted
        self._astray: set[str] = set()  # the deleted runs that were astray
        self._deleted_by_others: set[str] = set()
        self._waiting_for_final: dict[str, TaskInfo] = {}
        self._waiting_for_parts: dict[str, tuple[TaskInfo, list[str]]] = {}  # each task with the ids of its parts

    def result(self) -> Deleted:
        parents = frozenset(parent for parent in self.deleted.values() if parent)
        return Deleted(tuple(self.deleted), self._refusals, parents, frozenset(self._astray))

    def mark_deleted(self, task: TaskInfo) -> None:
        self.deleted[task.id] = task.parent
        if task.is_astray:
            self._astray.add(task.id)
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
        """Return the refused tasks that can now be retried, and remove them from `visited`."""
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

        A group member that is only waiting for this task's deletion is ignored. Otherwise, the member and the task
        would wait for each other forever.
        """
        for id_ in part_ids:
            if id_ in self.deleted or id_ in self._deleted_by_others:
                continue
            member = self._waiting_for_final.get(id_)
            waits_for_this_task = member is not None and member.then == task.id
            if not waits_for_this_task:
                return id_
        return None
