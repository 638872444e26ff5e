"""The state of the simulated cluster of an `InlineRun`: its time, keys, tasks and journals, all in memory."""

from collections import defaultdict
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from math import inf
from typing import Any

from kvstore.common.transactions import AnyTxn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.tasks.workflows.inline.keys import InlineKeys, not_simulated, warn_not_simulated
from kvstore.tasks.workflows.journal.entries import Kind


@dataclass(slots=True)
class TaskRecord:
    task: pb.Task
    due_ms: float  # when the task runs next; infinity if only a new journal entry wakes it
    attempt_number: int = 1
    wait_reason: str = ""  # what a suspended workflow run waits for
    outcome: pb.JournalEntry | None = None  # once the task has finished: the entry that a parent would get

    @property
    def is_cancelled(self) -> bool:
        return self.outcome is not None and self.outcome.state == pb.CANCELLED


class InlineCluster:
    def __init__(self, keys: dict[bytes, bytes], now_ms: int) -> None:
        self.now_ms = now_ms
        self.keys = InlineKeys(keys)
        self.refusal: NotImplementedError | None = None  # a commit has needed something that is not simulated

        # By task id
        self.records: dict[str, TaskRecord] = {}
        self.unfinished: dict[str, TaskRecord] = {}  # the records without an outcome
        self.journals: dict[str, list[pb.JournalEntry]] = defaultdict(list)

    def skip_to(self, time_ms: int) -> None:
        self.now_ms = max(self.now_ms, time_ms)
        self.keys.remove_expired(self.now_ms)

    def append(self, id_: str, entry: pb.JournalEntry) -> None:
        """Append an entry to a run's journal, which makes the run due."""
        stored = copy(entry)
        stored.number = len(self.journals[id_]) + 1
        stored.time_ms = self.now_ms
        self.journals[id_].append(stored)
        if id_ in self.unfinished:
            self.unfinished[id_].due_ms = self.now_ms

    def commit(self, request: AnyTxn | None, tasks: Sequence[pb.Task]) -> bool:
        """Apply the writes, tasks and signals, and return True, unless a condition is false."""
        if request is None:
            self.submit(tasks)
            return True
        if not all(map(self.keys.holds, request.compare)):
            return False

        self.keys = self.keys.after(request, self.now_ms)
        self.submit(tasks)
        for operation in request.success:
            if isinstance(operation, KeysOp) and operation.HasField("request_signal"):
                signal = operation.request_signal
                if signal.id not in self.records:
                    warn_not_simulated("a signal to a run that it does not know")
                self.append(signal.id, pb.JournalEntry(kind=Kind.SIGNAL, name=signal.name, data=signal.data))
        return True

    def submit(self, tasks: Sequence[pb.Task]) -> None:
        """Add the tasks whose ids are new."""
        duplicates = [self.records[task.id] for task in tasks if task.id in self.records]
        if any(record.is_cancelled for record in duplicates):
            raise not_simulated("the reuse of a cancelled task's id")

        new_tasks = [copy(task) for task in tasks if task.id not in self.records]
        for task in new_tasks:
            if task.waits_for:
                raise not_simulated("groups")
            if task.unique_key and self._is_taken(task.unique_key):
                raise not_simulated("unique_key")
            task.start_time_ms = max(self.now_ms + task.delay_ms, task.start_time_ms)
            record = TaskRecord(task, due_ms=task.start_time_ms)
            self.records[task.id] = record
            self.unfinished[task.id] = record

    def _is_taken(self, unique_key: str) -> bool:
        return any(record.task.unique_key == unique_key for record in self.unfinished.values())

    def suspend(self, id_: str, suspension: pb.Suspension) -> None:
        has_unseen_entries = suspension.seen != len(self.journals[id_])
        if has_unseen_entries:
            return  # the run stays due
        record = self.records[id_]
        record.due_ms = suspension.until_ms or inf  # 0 means that it waits without a time limit
        record.wait_reason = suspension.reason

    def finish(self, id_: str, **outcome: Any) -> None:
        """Finish a task, and notify its parent. `outcome` has its `state`, and its `data` or `error`."""
        record = self.unfinished.pop(id_)
        parent = record.task.parent
        record.outcome = pb.JournalEntry(kind=Kind.CHILD_END, key=parent.key, **outcome)
        if parent.id:
            self.append(parent.id, record.outcome)
