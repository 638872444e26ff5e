"""Runs workflows in unit tests: the real engine works on a stand-in for the cluster, which skips time."""

import asyncio
import inspect
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextvars import copy_context
from copy import copy
from math import inf
from typing import Any, ParamSpec, TypeVar, cast, final

from kvstore.client import errors, txn
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.logs import warn
from kvstore.client.tasks import JournalEntry
from kvstore.client.types import Bytes, GetResult, to_bytes
from kvstore.common.key_ranges import contains, range_bounds
from kvstore.common.transactions import txn_of
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, RangeResponse
from kvstore.tasks import Attempt, TaskCancelled, TaskFailed, TaskFunction
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, Success
from kvstore.tasks.connections import in_inline_run
from kvstore.tasks.inline import fake_revision, holds
from kvstore.tasks.workflows.journal import Kind

P = ParamSpec("P")
R = TypeVar("R")


@final
class InlineRun:
    """Runs a workflow, and the tasks that it starts, without a cluster. Time jumps ahead whenever all of them wait.

    keys: the keys of the store at the start.
    crash: also repeat the run with a crash before and after each commit in turn, and raise `AssertionError` if that
        changes the result, the keys, or the steps and their arguments.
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
        data = txn.signal("", name, value, kind=kind).data
        self._events.append(Kind(kind=Kind.SIGNAL, name=name, data=data, time_ms=duration_ms("after", after)))

    def cancel(self, *, after: Duration = 0) -> None:
        """Arrange for the run to be cancelled this long after the start, once it is waiting."""
        self._events.append(Kind(kind=Kind.CANCEL, time_ms=duration_ms("after", after)))

    def run(self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the result. Raises `TaskFailed`, `TaskCancelled`, or `AssertionError` if the run is stuck."""
        return asyncio.run(self.arun(function, *args, **kwargs))

    async def arun(self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `run`, for tests that are coroutines."""
        task = function.task(*args, **kwargs)
        start_ms = int(1000 * time.time())
        calm = _Cluster(function.app, self._keys, start_ms, {})
        expected = await calm.run(task, self._events)
        self.keys, self.elapsed = expected["keys"], (calm.now_ms - start_ms) / 1000
        self.journal = [JournalEntry.of(entry, 0) for entry in calm.journals[task.id]]
        if (end := calm.ends.get(task.id)) is None:
            raise AssertionError(f"the run would wait for ever: {calm.reasons[task.id]}")
        for point, where in enumerate(calm.points if self._crash else (), 1):
            found = await _Cluster(function.app, self._keys, start_ms, calm.values, point).run(task, self._events)
            if what := next((what for what in expected if found[what] != expected[what]), None):
                raise AssertionError(f"a crash {where} changes the {what} from {expected[what]} to {found[what]}")
        if end.state != pb.DONE:
            raise TaskCancelled(task.id) if end.state == pb.CANCELLED else TaskFailed(end.error)
        return cast(R, function.decode_result(end.data))


def _ignores(what: str, matters: object) -> None:
    if matters:
        warn(f"InlineRun does not simulate {what}; test this with a real member")


class _Cluster:
    """Stands in for the app, its client and the client's `tasks`. It runs one attempt at a time."""

    def __init__(self, app: Any, keys: dict[bytes, bytes], now_ms: int, values: Any, crash_point: int = 0) -> None:
        self.app = app
        self.keys = keys
        self.now_ms = now_ms
        self.crash_point = crash_point
        self.client = self.tasks = self
        self.values = values  # the random values and child ids of the first run, which each repetition uses again
        self.expiries: dict[bytes, float] = {}  # by key
        self.known: dict[str, pb.Task] = {}
        self.due: dict[str, float] = {}  # by unfinished task: when it runs next
        self.reasons: dict[str, str] = {}
        self.ends: dict[str, pb.JournalEntry] = {}
        self.journals: dict[str, list[pb.JournalEntry]] = defaultdict(list)
        self.points: list[str] = []  # the moments so far at which the worker could have crashed
        self.token = 1
        self.clock = lambda: 0.0  # no time passes during an attempt

    async def run(self, task: pb.Task, events: Sequence[pb.JournalEntry]) -> dict[str, Any]:
        """Run until the task has finished or is stuck, and return what a crash must not change."""
        start_ms = self.now_ms
        left = sorted(events, key=lambda event: event.time_ms)
        self._commit(None, [task])
        while self.due:
            id_ = min(self.due, key=self.due.__getitem__)
            due_ms = min(self.due[id_], start_ms + left[0].time_ms if left else inf)
            if due_ms == inf or (task.id in self.ends and due_ms > self.now_ms):
                break
            self.now_ms = max(self.now_ms, int(due_ms))
            self.keys = {key: value for key, value in self.keys.items() if self.expiries.get(key, inf) > self.now_ms}
            if due_ms == self.due[id_]:
                await self._attempt(self.known[id_])
            else:
                self._notify(task.id, left.pop(0))
        entries = [entry for journal in self.journals.values() for entry in journal]
        return {
            "result": (end := self.ends.get(task.id)) and (end.data or pb.TaskState.Name(end.state)),
            "keys": {key.decode(errors="surrogateescape"): value for key, value in self.keys.items()},
            "steps": sorted([f"{entry.name} ({entry.key})" for entry in entries if entry.kind == Kind.STEP]),
        }

    async def _attempt(self, task: pb.Task) -> None:
        _ignores("deadline", task.deadline_ms and self.now_ms > task.start_time_ms + task.deadline_ms)
        function = self.app.functions[task.name]
        attempt = Attempt(task.id, 1, lambda _: None, token=self.token, app=cast(Any, self))
        attempt._task, attempt.name, call = task, task.name, Call(self.app, function, attempt, task.payload, ())
        is_async = inspect.iscoroutinefunction(function.function)
        context = copy_context()
        context.run(in_inline_run.set, True)
        outcome = await asyncio.create_task(
            call.run_async() if is_async else asyncio.to_thread(call.run), context=context
        )
        if attempt.token != self.token:
            return  # the worker has crashed, and the task is still due
        if isinstance(outcome, Success):
            is_done = self._commit(outcome.txn, outcome.tasks)
            end = Kind(state=pb.DONE, data=outcome.result) if is_done else Kind(state=pb.FAILED, error=CONDITION_FALSE)
            self._end(task, end)
        elif (wait := outcome.suspension) is None:
            is_last = outcome.is_final or (task.HasField("retries") and not task.retries)
            _ignores("the retries of a task", not (is_last or outcome.is_cancelled or task.is_workflow))
            _ignores("on_failure", task.HasField("on_failure") and not outcome.is_cancelled)
            self._end(task, Kind(state=pb.CANCELLED if outcome.is_cancelled else pb.FAILED, error=outcome.error))
        elif wait.seen == len(self.journals[task.id]):
            self.due[task.id], self.reasons[task.id] = wait.until_ms or inf, wait.reason

    def _end(self, task: pb.Task, end: pb.JournalEntry) -> None:
        del self.due[task.id]
        end.kind, end.key, self.ends[task.id] = Kind.CHILD_END, task.parent.key, end
        self._notify(task.parent.id, end)

    def _notify(self, id_: str, entry: pb.JournalEntry) -> None:
        self.journals[id_].append(stored := copy(entry))
        stored.number, stored.time_ms = len(self.journals[id_]), self.now_ms
        if id_ in self.due:
            self.due[id_] = self.now_ms

    def _commit(self, request: Any, tasks: Sequence[pb.Task]) -> bool:
        if request is not None and not all(map(self._holds, request.compare)):
            return False
        keys = dict(self.keys)
        operations = [op.ListFields()[0] for op in request.success] if request else []
        expiries = {key: self.expiries[key] for key in self.expiries.keys() & keys}
        for field, op in operations:
            keeps = getattr(op, "keep_ttl", field.name == "request_increment") and op.key in keys
            if field.name in ("request_put", "request_increment", "request_expire") and not keeps:
                expiries[op.key] = self.now_ms + (getattr(op, "ttl_ms", 0) or inf)
            if field.name == "request_put":
                _ignores("leases", op.lease)
                keys[op.key] = keys.get(op.key, b"") if op.ignore_value else op.value
            elif field.name == "request_increment":
                keys[op.key] = b"%d" % (count := int(keys.get(op.key, 0)) + op.by)
                if (op.HasField("minimum") and count < op.minimum) or (op.HasField("maximum") and count > op.maximum):
                    raise errors.OutOfBounds(f"the value of {op.key!r} would be out of bounds")
            elif field.name == "request_delete_range":
                keys = {key: keys[key] for key in keys if not contains(*range_bounds(op.key, op.range_end), key)}
            elif field.name == "request_txn":
                raise NotImplementedError("InlineRun has no nested transactions")
        self.keys = keys
        self.expiries = expiries
        ends = [self.ends[task.id].state for task in tasks if task.id in self.ends]
        _ignores("the reuse of a cancelled task's id", pb.CANCELLED in ends)
        for task in [task for task in tasks if task.id not in self.known]:
            _ignores("groups", task.waits_for)
            _ignores("unique_key", task.unique_key and task.unique_key in [self.known[i].unique_key for i in self.due])
            known = self.known[task.id] = copy(task)
            self.due[task.id] = known.start_time_ms = max(self.now_ms + task.delay_ms, task.start_time_ms)
        for op in [op for field, op in operations if field.name == "request_signal"]:
            _ignores("a signal to a run that it does not know", op.id not in self.known)
            self._notify(op.id, Kind(kind=Kind.SIGNAL, name=op.name, data=op.data))
        return True

    def _holds(self, compare: Compare) -> bool:
        is_ordered = compare.result in (Compare.GREATER, Compare.LESS) and compare.mod_revision
        is_number = compare.version or compare.create_revision or compare.lease or is_ordered
        _ignores("ranges, versions, revisions and leases in conditions", compare.range_end or is_number)
        return holds(compare, self.keys)

    def _may_crash(self, where: str, token: int) -> None:
        self.points.append(where)
        self.token += len(self.points) == self.crash_point
        if token != self.token:
            raise errors.StaleAttempt("the worker has crashed")

    # The calls that an attempt makes

    async def get(self, key: bytes) -> GetResult:
        found = [KeyValue(value=self.keys[key], mod_revision=fake_revision(key, self.keys))] if key in self.keys else []
        return GetResult.of(RangeResponse(kvs=found))

    async def ttl(self, key: Bytes) -> float | None:
        expiry_ms = self.expiries.get(to_bytes(key), inf)
        return (expiry_ms - self.now_ms) / 1000 if to_bytes(key) in self.keys and expiry_ms < inf else None

    async def cancel(self, id_: str, *, exact: bool) -> None:
        if self.journals[id_]:
            self._notify(id_, Kind(kind=Kind.CANCEL))
        elif id_ in self.due:
            self._end(self.known[id_], Kind(state=pb.CANCELLED))

    async def _journal_page(self, id_: str, after: int) -> pb.TaskJournalResponse:
        return pb.TaskJournalResponse(entries=self.journals[id_][after:], now_ms=self.now_ms)

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        id_ = request.id
        entry = request.checkpoint.entry
        what = f"the {Kind.Kind.Name(entry.kind).lower()} {entry.name}".rstrip()
        self._may_crash(f"before the commit of {what}", request.token)
        if entry.kind in (Kind.VALUE, Kind.CHILD):
            entry.data = self.values.setdefault((id_, entry.key), entry.data)
        for task in request.tasks if entry.kind == Kind.CHILD else ():
            task.id, task.parent.id, task.parent.key = entry.data.decode(), id_, entry.key
            _ignores("a child whose id is taken", task.id in self.known)
        if (completed := self._commit(txn_of(request), request.tasks)) and entry.kind:
            self._notify(id_, entry)
        self._may_crash(f"after the commit of {what}", request.token)
        return pb.TaskCompleteResponse(completed=completed)  # without a number, so the worker reads the stored entry
