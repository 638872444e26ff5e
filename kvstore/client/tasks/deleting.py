"""The calls that delete finished tasks."""

from kvstore.client.tasks.finding import FindingCalls
from kvstore.common import levels
from kvstore.pb import tasks_pb2 as pb


class DeletingCalls(FindingCalls):
    """The part of `TaskCalls` that deletes finished tasks."""

    async def dismiss(self, id_: str, *, timeout: float | None = None) -> None:
        """Delete a failed or cancelled task. Raises `PreconditionFailed` for a task in any other state.

        If the task belongs to an unfinished group, it is marked as "cancelled" instead of being deleted.
        """
        await self._calls.require_level(levels.TRANSACTIONS, "dismiss", timeout)
        await self._write(lambda e: e.tasks.Cancel, pb.TaskCancelRequest(id=id_, dismiss=True), timeout)
