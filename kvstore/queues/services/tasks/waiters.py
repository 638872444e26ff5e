"""The calls of Tasks.Get that wait for a task to finish.

This is a long poll. A call gets the task's status when the task finishes, or earlier if the call is *released*, after
which the client calls again.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple, final

from kvstore.auth.table import Identity
from kvstore.errors import KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import TaskState
from kvstore.queues.state.tasks.reads import NO_TASK, read_status
from kvstore.queues.state.tasks.tasks import TaskEvents, Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.access import Login
from kvstore.store.replica import Replica

FINISHED_STATES: Final = frozenset((TaskState.DONE, TaskState.FAILED, TaskState.CANCELLED))


class Waiter(NamedTuple):
    call: Call
    login: Login
    since: float


@final
class TaskWaiters:
    """`check_readable` raises KvError if a status must not be sent to a user."""

    def __init__(
        self, replica: Replica, tasks: Tasks, check_readable: Callable[[Identity, pb.TaskStatus], None]
    ) -> None:
        self._replica = replica
        self._check_readable = check_readable
        self._waiting: dict[str, list[Waiter]] = {}  # by task id
        self.count = 0  # the number of waiting calls
        tasks.on_events.append(self._on_events)
        replica.store.on_swap.append(self._on_snapshot_installed)

    def add(self, task_id: str, call: Call, login: Login) -> None:
        call.leave_place()
        waiter = Waiter(call, login, since=asyncio.get_running_loop().time())
        self._waiting.setdefault(task_id, []).append(waiter)
        self.count += 1

    def release(self, before: float) -> None:
        """Send the current status to the calls that began to wait before this time, and drop the cancelled calls."""
        for id_, waiters in list(self._waiting.items()):
            overdue = [waiter for waiter in waiters if waiter.since < before]
            if overdue:
                self._respond_to(overdue, read_status(self._replica.store, id_))
            waiters[:] = [waiter for waiter in waiters if waiter.since >= before and not waiter.call.cancelled]
            if not waiters:
                del self._waiting[id_]
        self.count = sum(map(len, self._waiting.values()))

    def _on_events(self, events: TaskEvents) -> None:
        if self._waiting:
            for id_ in events.ended:
                if id_ in self._waiting:
                    self._respond_to(self._take_waiters(id_), read_status(self._replica.store, id_))

    def _on_snapshot_installed(self) -> None:
        """After a snapshot has replaced the state, respond to the calls whose tasks have finished in it.

        Installing a snapshot produces no task events.
        """
        for id_ in list(self._waiting):
            status = read_status(self._replica.store, id_)
            if status is None or status.state in FINISHED_STATES:
                self._respond_to(self._take_waiters(id_), status)

    def _take_waiters(self, id_: str) -> list[Waiter]:
        waiters = self._waiting.pop(id_)
        self.count -= len(waiters)
        return waiters

    def _respond_to(self, waiters: list[Waiter], status: pb.TaskStatus | None) -> None:
        """Respond to calls that wait for a task.

        Permissions are checked again, because they may have changed, or the id may belong to another task by now.
        """
        if status is None:
            for waiter in waiters:
                waiter.call.fail(NO_TASK)
            return
        header = self._replica.header(self._replica.store.current_revision)
        response = header + pb.TaskGetResponse(status=status).SerializeToString()
        for call, login, _ in waiters:
            try:
                self._check_readable(login.identity(), status)
            except KvError as error:
                call.fail(error)
            else:
                call.reply(response)
