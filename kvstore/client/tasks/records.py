"""What the task calls return."""

from dataclasses import dataclass, field

from kvstore.client.task_states import FINISHED
from kvstore.client.types import TxnResult
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import TaskState


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `TaskCalls.submit`. It is false if its transaction has failed."""

    ids: tuple[str, ...]  # empty if the transaction's comparisons failed
    repeated: bool  # the request was a duplicate
    txn: TxnResult | None
    duplicates: tuple[str, ...] = ()  # requested IDs of tasks skipped because their ID or unique key was taken

    def __bool__(self) -> bool:
        return self.txn is None or self.txn.succeeded


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of `TaskCalls.complete`. It is true if the task has completed."""

    completed: bool  # False if the transaction's comparisons failed; the attempt is then still running
    txn: TxnResult | None
    duplicates: tuple[str, ...] = ()  # as in `Submitted`; empty after a retry
    unread_signals: int = 0  # as in `TaskInfo`

    def __bool__(self) -> bool:
        return self.completed


@dataclass(frozen=True, slots=True)
class TaskInfo:
    """A task and its current state."""

    id: str
    queue: str
    name: str
    payload: bytes
    priority: int
    state: str  # "waiting", "delayed", "blocked", "running", "done", "failed" (dead-lettered) or "cancelled"
    attempt: int
    worker: int
    progress: str
    error: str
    result: bytes
    time_ms: int  # Unix time at which the task is due, or at which it finished
    then: str = ""  # the id of the final task of its group
    is_workflow: bool = False  # the task is a workflow run; while it is suspended, `progress` says what it waits for
    parent: str = ""  # the id of the workflow run that has started the task as its child
    status: bytes = b""  # what a workflow run has last passed to `set_status`, as JSON
    unread_signals: int = 0  # the signals that a workflow run had not received when it finished
    has_compensated: bool = False  # a workflow run that is failed or cancelled has compensated, or its child has
    is_suspended: bool = False  # a workflow run is "delayed" because it sleeps or waits
    headers: dict[str, str] = field(default_factory=dict, hash=False)
    submitted_ms: int = 0  # Unix time
    started_ms: int = 0  # Unix time at which the last attempt began, or a workflow run's first; 0 if none is known
    is_pruned: bool = False  # the payload and journal were deleted early; by a limit, the result too
    group_size: int = 0  # for the final task of a group, the number of the other tasks
    is_partial_match: bool = False  # the `text` of a list may be only a part of a longer word, number or email address
    key: str = ""  # the key by which the task takes turns
    waits_for_key: bool = False  # the task is "waiting", and its key has reached the queue's `key_concurrency`
    is_astray: bool = False  # a workflow run is "failed" because no worker could replay it, but has not finished
    key_holder_count: int = 0  # from `get(with_key_holders=True)`: how many tasks hold the key that this one waits for
    key_holders: tuple[str, ...] = ()  # the ids of up to 10 of them

    @property
    def duration(self) -> float | None:
        """The seconds from `started_ms` until the task finished, or None if it is unfinished or has no known start."""
        if not self.started_ms or self.state not in FINISHED:
            return None
        return max(self.time_ms - self.started_ms, 0) / 1000

    @staticmethod
    def of(message: pb.TaskStatus) -> TaskInfo:
        task = message.task
        return TaskInfo(
            id=task.id,
            queue=task.queue,
            name=task.name,
            payload=task.payload,
            priority=task.priority,
            state=state_name(message.state),
            attempt=message.attempt,
            worker=message.worker,
            progress=message.progress,
            error=message.error,
            result=message.result,
            time_ms=message.time_ms,
            then=task.then,
            is_workflow=task.is_workflow,
            parent=task.parent.id,
            status=message.status,
            unread_signals=message.unread_signals,
            has_compensated=message.has_compensated,
            is_suspended=message.is_suspended,
            headers={header.name: header.value for header in task.headers},
            submitted_ms=message.submitted_ms,
            started_ms=message.started_ms,
            is_pruned=message.is_pruned,
            group_size=task.waits_for,
            is_partial_match=message.is_partial_match,
            key=task.key,
            waits_for_key=message.waits_for_key,
            is_astray=message.is_astray,
            key_holder_count=message.key_holder_count,
            key_holders=tuple(message.key_holders),
        )


@dataclass(frozen=True, slots=True)
class CancelledTasks:
    """The result of `TaskCalls.cancel_all`. It is true if a task was cancelled."""

    ids: tuple[str, ...]  # the cancelled tasks, including those that a worker has yet to stop
    reasons: dict[str, str]  # for the id of each task that was refused, why it was not cancelled

    def __bool__(self) -> bool:
        return bool(self.ids)

    @property
    def cancelled(self) -> int:
        """The number of cancelled tasks."""
        return len(self.ids)

    @property
    def refused(self) -> int:
        """The number of selected tasks that were not cancelled."""
        return len(self.reasons)


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of `TaskCalls.delete` and `TaskCalls.delete_all`. It is true if a task was deleted."""

    ids: tuple[str, ...]  # the deleted tasks, including the descendants of workflow runs and the tasks of groups
    reasons: dict[str, str]  # for the id of each task that was refused, why it stays
    parents: frozenset[str] = frozenset()  # the runs that have started the deleted tasks
    astray: frozenset[str] = frozenset()  # those of `ids` that were astray, and so had not finished or compensated

    def __bool__(self) -> bool:
        return bool(self.ids)

    @property
    def deleted(self) -> int:
        """The number of deleted tasks."""
        return len(self.ids)

    @property
    def refused(self) -> int:
        """The number of selected tasks and descendants that stay, for example because they are unfinished."""
        return len(self.reasons)


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """One event of a workflow run. The workflow reference explains each kind."""

    number: int  # the position in the journal, from 1
    time_ms: int  # Unix time
    kind: str  # such as "step", "retry", "sleep", "wait", "signal", "child" or "child_end"
    key: str  # the same in all entries of one operation
    name: str  # the name of the step, signal or child
    data: bytes  # a result or a signal's value as JSON, or a child's id
    error: str
    wait: float | None  # the seconds of a sleep, a timeout or a backoff
    took: float  # the seconds for which a step has run
    state: str  # how a child has finished
    user: str  # who has sent a signal, or has cancelled or resumed the run

    @staticmethod
    def of(entry: pb.JournalEntry, offset_ms: int) -> JournalEntry:
        return JournalEntry(
            number=entry.number,
            time_ms=entry.time_ms - offset_ms,  # the offset is 0 unless the cluster's time has been set back
            kind=pb.JournalEntry.Kind.Name(entry.kind).lower(),
            key=entry.key,
            name=entry.name,
            data=entry.data,
            error=entry.error,
            wait=entry.wait_ms / 1000 if entry.HasField("wait_ms") else None,
            took=entry.took_ms / 1000,
            state=state_name(entry.state) if entry.state else "",
            user=entry.user,
        )


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """A queue's limits and task counts. `dead` is the number of dead-lettered tasks."""

    name: str
    paused: bool
    concurrency: int  # the maximum number of running tasks, or 0 for no limit
    rate: float  # the maximum number of starts per second, or 0 for no limit
    waiting: int
    delayed: int
    running: int
    dead: int
    workers: int
    stored_bytes: int = 0  # the size of its tasks, results, journals and schedules
    key_concurrency: int = 0  # the maximum number of started and unfinished tasks of one key, or 0 for no limit


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """A schedule, which creates a recurring task."""

    name: str
    cron: str  # empty if the schedule has an interval
    every: float  # the interval in seconds, or 0 if the schedule has a cron expression
    time_zone: str
    queue: str
    task: str  # the task's name
    payload: bytes
    paused: bool
    may_overlap: bool
    next_ms: int  # Unix time of the next run, or 0 while the schedule is paused
    last_id: str  # the id of the most recent task
    skipped: int  # runs skipped because the previous task had not finished
    owner: str = ""  # the name of the app that has declared the schedule
    key: str = ""  # the key of its tasks

    @staticmethod
    def of(message: pb.TaskSchedule) -> ScheduleInfo:
        return ScheduleInfo(
            name=message.name,
            cron=message.cron,
            every=message.every_ms / 1000,
            time_zone=message.time_zone,
            queue=message.task.queue,
            task=message.task.name,
            payload=message.task.payload,
            paused=message.paused,
            may_overlap=message.may_overlap,
            next_ms=message.next_ms,
            last_id=message.last_id,
            skipped=message.skipped,
            owner=message.owner,
            key=message.task.key,
        )


@dataclass(frozen=True, slots=True)
class SubscriptionInfo:
    """A consumer group or an ordered subscription, and its backlog."""

    name: str
    topic: str  # a name or pattern; empty if the group reads the keys from `key` to `range_end`
    key: bytes
    range_end: bytes
    waiting: int  # unassigned messages; a lower bound if `has_more` is set
    running: int  # messages assigned to consumers
    delayed: int  # failed messages that wait for a retry
    dead_letters: int  # dead-lettered messages
    consumers: int  # the consumers in the group
    revision: int  # the offset: messages up to this revision are processed or in the group's queue
    missed_revision: int  # unread messages before this revision were pruned; 0 if none were
    is_ordered: bool = False  # if True and it is not registered, its key range and `waiting` are unknown
    active_consumer: str = ""  # an ordered subscription's active subscriber: its host and process id, or its lease
    retries: int | None = None  # this field, `backoff` and `run_timeout` are None if they are not set
    backoff: float | None = None  # seconds
    run_timeout: float | None = None  # seconds
    has_more: bool = False  # the count of `waiting` has stopped at about 10,000, or run out of time

    @staticmethod
    def of(message: pb.Subscription) -> SubscriptionInfo:
        queue = message.queue
        return SubscriptionInfo(
            name=message.name,
            topic=message.pattern,
            key=message.key,
            range_end=message.range_end,
            waiting=queue.waiting + message.unread,
            running=queue.running,
            delayed=queue.delayed,
            dead_letters=queue.dead,
            consumers=queue.workers,
            revision=message.place.revision,
            missed_revision=message.missed_revision,
            is_ordered=message.is_ordered,
            active_consumer=message.active_consumer,
            has_more=message.has_more_unread,
            retries=message.retries if message.HasField("retries") else None,
            backoff=message.backoff_ms / 1000 or None,
            run_timeout=message.run_timeout_ms / 1000 or None,
        )


def state_name(state: TaskState.ValueType) -> str:
    return TaskState.Name(state).lower()
