"""Runs workflows in unit tests: the real engine works on a stand-in for the cluster, which skips time."""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, cast, final

from kvstore.client import txn
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.tasks import JournalEntry
from kvstore.client.types import Bytes, to_bytes
from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks import TaskCancelled, TaskFailed, TaskFunction
from kvstore.tasks.workflows.inline.client import CrashPlan
from kvstore.tasks.workflows.inline.cluster import InlineCluster
from kvstore.tasks.workflows.inline.worker import InlineWorker
from kvstore.tasks.workflows.journal.entries import Kind


@final
class InlineRun:
    """Runs a workflow, and the tasks that it starts, without a cluster. Time jumps ahead whenever all of them wait.

    keys: the keys of the store at the start.
    crash: also repeat the run with a crash before and after each commit in turn, and raise `AssertionError` if that
        changes the result, the keys, or the steps and their arguments.

    It runs the same code as a worker, including `around_task` hooks, on a simple stand-in for the cluster. Test with a
    real member for the following:

    - Only `current()` reaches the stand-in. `app.client` warns that it connects to a real cluster.

    - It raises `NotImplementedError` where the outcome would depend on a condition other than one key's value or
    existence, on a nested transaction, on a group, on a child whose id is taken, on the reuse of a cancelled task's id,
    or on a task's `deadline` or `unique_key`.

    - It warns that it takes a lease to be alive and the unknown receiver of a signal to exist, and that it runs no
    `on_failure` handler.

    - Children and submitted tasks must be registered with the workflow's app.

    - It has no users, limits or priorities.

    - A replay that goes astray fails its run like an exception.

    - A dead-lettered run cannot be resumed, and `journal` keeps the entries from before `continue_as_new`.

    - Time passes only while no step is running, so a step always wins a race against a timer or a signal. Time stops
    when the run finishes, so a task that is due later does not run. It also stands still while the run would keep its
    worker, by polling or by a bare `asyncio.Future()`, so no timer or signal can end such a wait.
    """

    def __init__(self, keys: Mapping[Any, Bytes] | None = None, *, crash: bool = False) -> None:
        self.keys: dict[str, bytes] = {}  # the keys of the store after the run
        self.journal: list[JournalEntry] = []  # the run's journal
        self.elapsed = 0.0  # the seconds that were skipped
        self._keys = {to_bytes(key): to_bytes(value) for key, value in (keys or {}).items()}
        self._crash = crash
        self._events: list[pb.JournalEntry] = []  # their times count from the start

    def signal(self, name: str, value: object = None, *, kind: Any = None, after: Duration = 0) -> None:
        """Arrange for a signal to arrive this long after the start."""
        data = txn.signal("", name, value, kind=kind).data  # only encodes the value, so it needs no run's id
        self._events.append(
            pb.JournalEntry(kind=Kind.SIGNAL, name=name, data=data, time_ms=duration_ms("after", after))
        )

    def cancel(self, *, after: Duration = 0) -> None:
        """Arrange for the run to be cancelled this long after the start, once it is waiting.

        `run` then raises `TaskCancelled`, which is not a `TaskFailed`.
        """
        self._events.append(pb.JournalEntry(kind=Kind.CANCEL, time_ms=duration_ms("after", after)))

    def run[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the result. Raises `TaskFailed`, `TaskCancelled`, or `AssertionError` if the run is stuck."""
        return asyncio.run(self.arun(function, *args, **kwargs))

    async def arun[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `run`, for tests that are coroutines."""
        task = function.task(*args, **kwargs)
        start_ms = int(1000 * time.time())
        cluster = InlineCluster(self._keys, start_ms)
        no_crash = CrashPlan()
        expected = await InlineWorker(function.app, cluster, no_crash).run(task, self._events)
        self.keys = expected["keys"]
        self.elapsed = (cluster.now_ms - start_ms) / 1000
        self.journal = [JournalEntry.of(entry, offset_ms=0) for entry in cluster.journals[task.id]]

        record = cluster.records[task.id]
        end = record.outcome
        if end is None:
            raise AssertionError(f"the run would wait for ever: {record.wait_reason}")
        if self._crash:
            for crash_number, where in enumerate(no_crash.points, start=1):
                plan = CrashPlan(crash_at=crash_number, random_values=no_crash.random_values)
                crashing = InlineWorker(function.app, InlineCluster(self._keys, start_ms), plan)
                _assert_unchanged(expected, await crashing.run(task, self._events), where)

        if end.state == pb.CANCELLED:
            raise TaskCancelled(task.id)
        if end.state != pb.DONE:
            raise TaskFailed(end.error)
        return cast(R, function.decode_result(end.data))


def _assert_unchanged(expected: Mapping[str, Any], actual: Mapping[str, Any], where: str) -> None:
    for aspect in expected:
        if actual[aspect] != expected[aspect]:
            raise AssertionError(f"a crash {where} changes the {aspect} from {expected[aspect]} to {actual[aspect]}")
