"""Checks the actions that the member must take within a few seconds, even on streams whose token has expired."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from kvstore.pb import tasks_pb2 as pb
from tests.sim.properties.isolation.model import bounds, is_cluster_queue
from tests.sim.properties.isolation.reads import one_line
from tests.sim.properties.isolation.world import ENDED, Finding, State, World
from tests.sim.properties.isolation.writes import changed, new_tasks

# The time allowed to meet an obligation. It exceeds the longest heartbeat timeout and a worker's time to reconnect.
GRACE_SECONDS: Final = 4.5


class Obligations:
    def __init__(self, world: World) -> None:
        self._world = world
        self._since: dict[tuple[object, str], float] = {}  # when each unmet obligation was first seen
        self._messages: list[tuple[str, int, bytes]] = []  # messages still expected: queue, subscription id, key

    def check(self, before: State) -> None:
        now = self._world.member.loop.time()
        unmet = [*self._streams(), *self._tasks(), *self._attempts(), *self._assignments(), *self._feeds(before)]
        self._since = {one: self._since.get(one, now) for one in unmet}
        for (_, text), since in self._since.items():
            if now - since > GRACE_SECONDS:
                raise Finding(text)

    # Each method below yields its unmet obligations as (identity, description). An identity is stable across steps.

    def _streams(self) -> Iterator[tuple[object, str]]:
        for call in self._world.calls:
            # Tasks/Get is exempt, because it returns after ten seconds anyway.
            if not call.is_entitled and call.request.method != "Tasks/Get":
                request = one_line(call.request.message)
                yield call, f"{call} stays open although its user, password or permission is gone: {request}"

    def _tasks(self) -> Iterator[tuple[object, str]]:
        world = self._world
        workers = self._world.workers()
        for id_, status in world.state.tasks.items():
            if is_cluster_queue(status.task.queue):
                continue  # the member's own worker has no stream
            # An attempt goes undelivered if the task's deadline passes in the same log entry that assigns the attempt.
            is_cut_short = "within its deadline" in status.error
            if status.attempt > world.deliveries[id_] + is_cut_short:
                yield id_, f"the task {id_} has lost an attempt that was delivered to nobody"
            if status.state == pb.RUNNING and status.worker not in workers:
                yield status.worker, f"the task {id_} stays with a worker whose stream has closed"

    def _attempts(self) -> Iterator[tuple[object, str]]:
        world = self._world
        for id_, attempt in world.attempts.items():
            if attempt.stream in world.calls and world.is_running(attempt):
                identity = (attempt.stream, attempt.token, attempt.beats)
                if attempt.task.heartbeat_timeout_ms:
                    yield identity, f"the task {id_} outlives its heartbeat timeout"
                if attempt.progress not in ("", world.state.tasks[id_].progress):
                    yield identity, f"the progress of the task {id_} is not stored"

    def _assignments(self) -> Iterator[tuple[object, str]]:
        """A waiting task must be assigned to a permitted worker with capacity, unless an earlier message blocks it."""
        state = self._world.state
        orders = Counter(status.task.order for status in state.tasks.values() if status.state not in ENDED)
        waiting = [
            status.task
            for status in state.tasks.values()
            if status.state == pb.WAITING and (not status.task.order or orders[status.task.order] == 1)
        ]
        for lease, stream in self._world.workers().items():
            if lease not in state.leases:
                stream.may_close = True
                stream.capacity = 0
            if stream.is_entitled and len(state.held_by(lease)) < stream.capacity:
                queues = [queue for queue in stream.request.message.queues if queue not in state.paused]
                for task in waiting:
                    if task.queue in queues and stream.user.may_see(task):
                        yield stream, f"the task {task.id} is not assigned, although {stream} has room on lease {lease}"

    def _feeds(self, before: State) -> Iterator[tuple[object, str]]:
        """Each put in a subscription's key range must produce a message."""
        state = self._world.state
        for key, _, new in changed(before.keys, state.keys):
            for queue, source in state.subscriptions.items():
                low, high = bounds(source.key, source.range_end)
                if new is not None and low <= key < high:
                    self._messages.append((queue, source.id, key))
        made = {(task.queue, task.payload) for task in new_tasks(before, state)}
        current = {(queue, source.id) for queue, source in state.subscriptions.items()}
        self._messages = [
            (queue, id_, key)
            for queue, id_, key in self._messages
            if (queue, id_) in current and (queue, key) not in made
        ]
        for queue, id_, key in self._messages:
            yield id_, f"a change of {key!r} did not become a message of {queue}"
