"""Tasks, as the log orders them: what the ledger hands out, what is to be done, and how it ended.

    i ID                  -> Task
    e ID                  -> TaskEnd           it has ended; the ledger knows nothing of it any more
    x ID                                       likewise, and it was not done
    u QUEUE KEY           -> ID                the task that has a unique key, until it ends
    t TIME NUMBER         (ledger.py)          timers: of deliveries, ends to be forgotten, late starts, schedules
                          (task_groups.py, schedules.py have rows of their own)

A worker is a lease. Its end, like a time that is over, is one failed attempt of everything that the worker had.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, final

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request, TimeCommand
from kvstore.pb.rpc_pb2 import TxnResponse
from kvstore.pb.tasks_pb2 import (
    CANCELLED,
    DELAYED,
    DONE,
    FAILED,
    RUNNING,
    WAITING,
    Delivery,
    Task,
    TaskBeat,
    TaskCancelRequest,
    TaskCancelResponse,
    TaskCommand,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskDeleteScheduleRequest,
    TaskDeleteSubscriptionRequest,
    TaskDelivery,
    TaskEnd,
    TaskFailRequest,
    TaskFailResponse,
    TaskRetryRequest,
    TasksDue,
    TaskSetQueueRequest,
    TaskSetScheduleRequest,
    TasksFeed,
    TasksMark,
    TaskState,
    TaskSubmitRequest,
    TaskSubmitResponse,
    TaskWorkRequest,
)
from kvstore.state import cluster_time
from kvstore.state.checks import check_txn
from kvstore.state.command import UnknownRequest
from kvstore.state.queues import schedules
from kvstore.state.queues.groups import Groups
from kvstore.state.queues.ids import id_in_queue, isolate
from kvstore.state.queues.ledger import DELIVERY, MILLISECOND, TIMERS, Ledger, timer_number, timer_row, timer_time
from kvstore.state.queues.limits import check_room, has_room_later
from kvstore.state.queues.options import backoff_ms, keep_ms, retries
from kvstore.state.queues.permissions import refuse, refuse_guarded, refuse_work, refuse_work_guarded
from kvstore.state.queues.reads import DEAD, ENDS, TASKS, queue_of, read_end, read_options, read_task
from kvstore.state.queues.rows import TaskRows
from kvstore.state.queues.schedules import Schedules
from kvstore.state.queues.subscriptions import (
    FORGET_MS,
    delete_subscription,
    is_subscription,
    set_subscription,
    take_feed,
)
from kvstore.state.txn import AppliedResult, txn

KEEP_LONGER_MS: Final = 3_600_000  # at a time, while the rest of its group is not done
ERROR_LENGTH_MAX: Final = 4_000  # characters
TASK_BYTES: Final = 300  # of a task's rows beside what its client has written

# From LEVEL_GUARDED on. What exceeds them waits, and the leader's clock proposes it again (server/queues/timers.py).
STARTS_MAX: Final = 10_000  # attempts that one entry starts
RUNNING_MAX: Final = 100_000  # attempts at a time; every member has them in memory
DUE_BYTES_MAX: Final = 16 << 20  # of payloads and results that the timers of one request read and write

NO_TASK: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such task")
NOT_YOURS: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: this attempt is over: the task has ended, or was handed out again"
)
NOT_DEAD: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be retried"
)

_UNIQUE: Final = b"u"
_FORGET: Final = b"f"  # kinds of timers, beside the ledger's
_LATE: Final = b"l"
_IN_VAIN: Final = b"v"  # a task that a group's last one waits for is dead
_TXN_TAG: Final = b"\x22"  # in TaskSubmitResponse and TaskCompleteResponse
_COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()


class TaskNews(NamedTuple):
    """What a group of entries has done, for whoever talks to workers and to those who wait."""

    handed: list[Delivery]
    cancelled: list[tuple[int, int]]  # (holder, token) of attempts that are no longer wanted
    ended: list[str]


@final
class Tasks:
    """Used by apply only, except for `news` and what the ledger counts."""

    def __init__(self, store: MvccStore) -> None:
        self._rows = TaskRows(store)
        self.ledger = Ledger(self._rows)
        self._groups = Groups(self._rows)
        self._schedules = Schedules(self._rows)
        self._cancelled: list[tuple[int, int]] = []
        self._ended: list[str] = []
        self._gone: list[Delivery] = []  # whose order goes on with the next one
        self.on_news: list[Callable[[TaskNews], None]] = []  # called when a group is in the store; must not raise
        self._changes: dict[str, Callable[[Any, int], bytes | None]] = {
            "fail": self._fail,
            "due": self._due,
            "cancel": self._cancel,
            "retry": self._retry,
            "set_queue": self._set_queue,
            "set_schedule": self._set_schedule,
            "delete_schedule": self._delete_schedule,
            "delete_subscription": self._delete_subscription,
            "feed": self._feed,
            "mark": self._mark,
        }
        self.mark = 0  # that the entry under way has; then its group ends with it
        self.on_mark: list[Callable[[int], None]] = []  # called when just that entry is in the store; must not raise
        # No stored timer lies before this row. The task clock raises it, so that its scans skip the deleted timers.
        self.timers_from = TIMERS
        self._store = store
        self._is_guarded = False  # the entry under way is applied by the rules of LEVEL_GUARDED
        self._count()
        store.on_swap.append(self._reload)

    def _reload(self) -> None:
        self.ledger.load()
        self.timers_from = TIMERS
        self._count()

    def _count(self) -> None:
        self._store.task_bytes = self.ledger.totals.bytes

    # -- of a group ----------------------------------------------------------------------------------

    def begin_entry(self, group: WriteGroup) -> None:
        self._is_guarded = group.feature_level >= schema.LEVEL_GUARDED
        if self._is_guarded:
            self.ledger.limit(STARTS_MAX, RUNNING_MAX)

    @property
    def changed_bytes(self) -> int:
        return self._rows.size_bytes

    def flush(self) -> dict[bytes, bytes | None]:
        """The rows that the group has changed."""
        if not (self._rows.changes or self.ledger.is_changed):
            return {}
        self.ledger.flush()
        return {schema.TASK + row: value for row, value in self._rows.changes.items()}

    def committed(self) -> None:
        """The group is in the store."""
        if self.mark:
            mark, self.mark = self.mark, 0
            for marked in self.on_mark:
                marked(mark)
        if not self._rows.changes:
            return
        earlier = [row for row, value in self._rows.changes.items() if value and TIMERS < row < self.timers_from]
        self.timers_from = min(earlier, default=self.timers_from)
        self._rows.changes, self._rows.size_bytes = {}, 0
        self._count()
        # What has ended in the same group may be forgotten by now.
        handed = [one for one in self.ledger.handed if one.number in self.ledger.held]
        news = TaskNews(handed, self._cancelled, self._ended)
        self.ledger.handed, self._cancelled, self._ended = [], [], []
        for tell in self.on_news:
            tell(news)

    # -- requests ------------------------------------------------------------------------------------

    def apply_small(self, group: WriteGroup, command: TaskCommand) -> AppliedResult | None:
        """The end of an attempt that changes nothing else, as most are, in one step. Rights are not checked.

        Returns None for any other command, and then nothing has been changed.
        """
        if not command.HasField("complete"):
            return None
        wanted, now = command.complete, group.entry_time
        if wanted.HasField("txn") or wanted.tasks or self._held(wanted.id, wanted.token) is None:
            return None
        self._done(wanted, now)
        self._match(now)
        return AppliedResult(group.latest_revision, _COMPLETED)

    async def apply(self, group: WriteGroup, request: Request, answer: bool) -> AppliedResult | KvError:
        """answer: whether a caller waits here. Raises KvError if it is refused, and then has changed nothing."""
        command, now = request.task, group.entry_time
        who = Identity(request.user, request.auth_revision)
        if request.HasField("ack"):
            return self._acknowledge(group, request.ack.attempts, who)
        if request.HasField("time"):
            return self._change_time(group, request.time)
        kind = command.WhichOneof("command")
        if kind not in ("due", "mark", "feed"):
            self._check(group, command, who)
        body: bytes | KvError | None = None
        if kind == "submit":
            body = await self._submit(group, command.submit, answer)
        elif kind == "complete":
            body = await self._complete(group, command.complete, answer)
        elif kind == "work":
            await self._work(group, command.work, who)
        elif kind == "set_subscription":
            set_subscription(self.ledger, command.set_subscription, group.current_revision)
        elif kind in self._changes:
            body = self._changes[kind](getattr(command, kind), now)
        else:
            raise UnknownRequest("a request about tasks that this member does not know: upgrade this member")
        self._match(now)
        return body if isinstance(body, KvError) else AppliedResult(group.latest_revision, body or b"")

    def _check(self, group: WriteGroup, command: TaskCommand, who: Identity) -> None:
        """Check the permissions and the limits for a client's command. Raises KvError."""
        table = group.auth.table
        if table.enabled:
            refused = (refuse_guarded if self._is_guarded else refuse)(table, command, who, self._rows, self.ledger)
            if refused is not None:
                raise refused.fresh()
        if self._is_guarded:
            check_room(command, self._rows, self.ledger)

    def _isolates(self, group: WriteGroup) -> bool:
        """Whether queues may belong to different users, which ids and workers must respect."""
        return self._is_guarded and group.auth.table.enabled

    def _acknowledge(self, group: WriteGroup, attempts: Sequence[TaskCompleteRequest], who: Identity) -> AppliedResult:
        """End attempts of which nobody will ask again. Nothing stays of the messages of a subscription."""
        now, ledger = group.entry_time, self.ledger
        held = {one.token: found for one in attempts if (found := self._held(one.id, one.token))}
        if group.auth.table.enabled:
            rule = refuse_work_guarded if self._is_guarded else refuse_work
            refused = rule(group.auth.table, [one.queue for one in held.values()], who, ledger)
            if refused is not None:
                raise refused.fresh()
        for token, delivery in held.items():
            ledger.settle(token)
            queue, id_ = delivery.queue, delivery.item
            ledger.queues[queue].completed += 1
            if not is_subscription(queue):
                self._end(delivery, DONE, now)
                continue
            if delivery.order:
                self._gone.append(delivery)
            ledger.totals.bytes -= self._rows.delete_large(TASKS + id_.encode()) + TASK_BYTES
            self._ended.append(id_)
        self._match(now)
        return AppliedResult(group.latest_revision, b"")

    async def worker_gone(self, group: WriteGroup, lease: int) -> None:
        """A lease has ended. Works in slices."""
        if lease in self.ledger.holders:
            budget = group.budget()
            for delivery in self.ledger.leave(lease):
                self._attempt_failed(delivery, "the worker is gone", group.entry_time)
                await budget.pause_if_spent()
            self._match(group.entry_time)

    def _match(self, now: int) -> None:
        for delivery in self._gone:  # which grows where the next one was cancelled meanwhile
            following = self.ledger.next_turn(delivery)
            if following is not None and following.task.is_cancelled:
                self.ledger.withdraw(following)
                self._end(following, CANCELLED, now)
            elif following is not None:
                self.ledger.offer(following, now)
        self._gone.clear()
        self.ledger.match(now)

    # -- making --------------------------------------------------------------------------------------

    async def _submit(self, group: WriteGroup, wanted: TaskSubmitRequest, answer: bool) -> bytes | KvError:
        if self._isolates(group):
            isolate(self._rows, wanted.tasks)
        if wanted.tasks and self._is_known(wanted.tasks[0].id):
            ids = [task.id for task in wanted.tasks]
            return TaskSubmitResponse(ids=ids, repeated=True).SerializeToString()
        if wanted.HasField("txn") and any(map(self._other, wanted.tasks)):
            # The task would not be made, so nothing would tell a repetition of this request, which writes keys again.
            return TaskSubmitResponse(txn=TxnResponse()).SerializeToString()
        self._groups.check(wanted.tasks)
        succeeded, done = await _run_txn(group, wanted, answer)
        ids = self._create_all(wanted.tasks, group.entry_time) if succeeded else []
        return _with_txn(TaskSubmitResponse(ids=ids), done)

    def _is_known(self, id_: str) -> bool:
        return self._rows.get(TASKS + id_.encode()) is not None

    def _other(self, task: Task) -> bytes | None:
        """The id of the task that has its unique key."""
        return self._rows.get(_unique_row(task.queue, task.unique_key)) if task.unique_key else None

    def _create_all(self, tasks: Sequence[Task], now: int) -> list[str]:
        joining = [task for task in tasks if task.then and self._is_guarded and not self._is_known(task.id)]
        ids = [task.id if self._is_known(task.id) else self._create(task, now) for task in tasks]
        for task in joining:
            self._groups.bind(task.id, queue_of(self._rows, task.then) or "")
        return ids

    def _create(self, task: Task, now: int) -> str:
        """Returns its id, or that of the task that has its unique key."""
        if task.unique_key:
            other = self._other(task)
            if other is not None:
                return other.decode()
            self._rows.put(_unique_row(task.queue, task.unique_key), task.id.encode())
        definition = task.SerializeToString()
        self._rows.put_large(TASKS + task.id.encode(), definition)
        self.ledger.totals.bytes += len(definition) + TASK_BYTES
        if task.waits_for:
            self._groups.open(task)
        else:
            self._begin(task, now)
        if task.queue in self.ledger.queues:  # a task that waits for its group is in no queue yet
            self.ledger.queues[task.queue].submitted += 1
        return task.id

    def _begin(self, task: Task, now: int) -> None:
        start = task.start_time_ms and task.start_time_ms * MILLISECOND + cluster_time.time_offset(self._rows)
        self._offer(task, now, max(now + task.delay_ms * MILLISECOND, start))

    def _offer(self, task: Task, now: int, at: int) -> None:
        delivery = _delivery(task)
        if task.start_timeout_ms:
            latest = max(now, at) + task.start_timeout_ms * MILLISECOND
            delivery.task.late = self._set_timer(latest, _LATE, task.id)
        delivery.at = at
        self._enter(delivery, now)

    def _enter(self, delivery: Delivery, now: int) -> None:
        if delivery.order:
            self.ledger.line_up(delivery, now)
        else:
            self.ledger.offer(delivery, now)

    def _set_timer(self, time: int, kind: bytes, id_: str) -> int:
        number = self.ledger.next_number()
        self._rows.put(timer_row(time, number), kind + id_.encode())
        return number

    # -- working -------------------------------------------------------------------------------------

    async def _work(self, group: WriteGroup, wanted: TaskWorkRequest, who: Identity) -> None:
        if wanted.is_beat:
            self._progress(wanted.beats)
            return
        known = self.ledger.holders.get(wanted.worker)
        if wanted.is_closed:
            # It may be connected to another member already, which then knows better.
            if known is None or known.row.stream != wanted.stream:
                return
            if wanted.is_gone:
                await self.worker_gone(group, wanted.worker)
                if known.row.user:  # the lease stays its user's for as long as it lives
                    self.ledger.join(wanted.worker, (), 0, wanted.stream, known.row.user)
            else:
                self.ledger.join(wanted.worker, known.queues, 0, wanted.stream)
            return
        if not group.has_lease(wanted.worker):
            raise errors.LEASE_NOT_FOUND.fresh()
        queues = dict.fromkeys(wanted.queues) or (known.queues if known is not None else ())
        self.ledger.join(
            wanted.worker, queues, wanted.capacity, wanted.stream, who.user if self._isolates(group) else ""
        )

    def _progress(self, beats: Sequence[TaskBeat]) -> None:
        for beat in beats:
            delivery = self.ledger.held.get(beat.token)
            if delivery is not None:
                delivery.task.progress = beat.progress
                self.ledger.write(delivery)

    def _held(self, id_: str, token: int) -> Delivery | None:
        delivery = self.ledger.held.get(token)
        return delivery if delivery is not None and delivery.item == id_ else None

    async def _complete(self, group: WriteGroup, wanted: TaskCompleteRequest, answer: bool) -> bytes | KvError:
        if self._held(wanted.id, wanted.token) is None:
            end = read_end(self._rows, wanted.id)
            if end is None or end.token != wanted.token or end.state != DONE:
                raise NOT_YOURS.fresh()
            return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()
        if self._isolates(group):
            isolate(self._rows, wanted.tasks)
        self._groups.check(wanted.tasks)
        succeeded, done = await _run_txn(group, wanted, answer)
        if succeeded:
            self._done(wanted, group.entry_time)
            self._create_all(wanted.tasks, group.entry_time)
        return _with_txn(TaskCompleteResponse(completed=succeeded), done)

    def _done(self, wanted: TaskCompleteRequest, now: int) -> None:
        delivery = self.ledger.settle(wanted.token)
        self.ledger.queues[delivery.queue].completed += 1
        self._end(delivery, DONE, now, result=wanted.result)

    def _fail(self, wanted: TaskFailRequest, now: int) -> bytes:
        if self._held(wanted.id, wanted.token) is None:
            raise NOT_YOURS.fresh()
        if wanted.is_leaving:
            holder = self.ledger.holders[self.ledger.held[wanted.token].holder]
            self.ledger.join(holder.id, holder.queues, 0, holder.row.stream)
        delivery = self.ledger.settle(wanted.token)
        if wanted.is_released and not delivery.task.is_cancelled:
            delivery.attempt -= 1
            delivery.at = 0
            self.ledger.offer(delivery, now)
            state = WAITING
        else:
            state = self._attempt_failed(delivery, wanted.error[:ERROR_LENGTH_MAX], now, is_final=wanted.is_final)
        return TaskFailResponse(state=state).SerializeToString()

    def _attempt_failed(
        self, delivery: Delivery, error: str, now: int, *, is_final: bool = False
    ) -> "TaskState.ValueType":
        """It has been settled."""
        task = read_options(self._rows, delivery.item)
        if delivery.task.is_cancelled:
            return self._end(delivery, CANCELLED, now, error=error)
        self.ledger.queues[delivery.queue].failed += 1
        if is_final or delivery.attempt > retries(task):
            return self._end(delivery, FAILED, now, error=error)
        delivery.task.error = error
        delivery.at = now + backoff_ms(task, delivery.attempt) * MILLISECOND
        self.ledger.offer(delivery, now)
        return DELAYED

    # -- ending --------------------------------------------------------------------------------------

    def _end(
        self, delivery: Delivery, state: "TaskState.ValueType", now: int, *, result: bytes = b"", error: str = ""
    ) -> "TaskState.ValueType":
        note = delivery.task
        keep = FORGET_MS if state != FAILED and is_subscription(delivery.queue) else keep_ms(note, state)
        if delivery.order:
            self._gone.append(delivery)
        if note.unique_key:
            self._rows.put(_unique_row(delivery.queue, note.unique_key), None)
        end = TaskEnd(
            state=state,
            token=delivery.number,
            attempt=delivery.attempt,
            worker=delivery.holder,
            result=result,
            error=error,
            time=now,
            timer=self._set_timer(now + keep * MILLISECOND, _FORGET, delivery.item),
        )
        self._rows.put_large(ENDS + delivery.item.encode(), end.SerializeToString())
        self.ledger.totals.bytes += len(result)
        if state == FAILED:
            self.ledger.touch(delivery.queue).dead += 1
        if state != DONE:
            self._rows.put(DEAD + delivery.item.encode(), b"")
        self._ended.append(delivery.item)
        if note.then and self._is_same_group(delivery.item, note.then):
            self._one_ended(delivery.item, note.then, state, now)
        return state

    def _is_same_group(self, id_: str, then: str) -> bool:
        """False if the group's last task is gone, and a task of another queue has its id now."""
        bound = self._groups.bound_queue(id_)
        return bound is None or bound == queue_of(self._rows, then)

    def _one_ended(self, id_: str, then: str, state: "TaskState.ValueType", now: int) -> None:
        """Of the tasks that the last one of a group waits for."""
        if state != DONE:
            # By a timer, for the last one may be one of another group, and so on: that would have no end here.
            self._set_timer(now, _IN_VAIN, f"{then}\0{id_}")
        elif self._groups.one_done(then):
            task, end = read_options(self._rows, then), read_end(self._rows, then)
            if end is None or end.state == FAILED:
                if end is not None:
                    self._forget_end(task, end)
                if not self._cancel_if_no_room(task, now):
                    self._begin(task, now)

    def _waited_in_vain(self, then: str, id_: str, now: int) -> None:
        end = read_end(self._rows, id_)
        is_dead = end is not None and end.state != DONE
        if not is_dead or self._groups.left(then) is None or read_end(self._rows, then) is not None:
            return
        dead, last = read_options(self._rows, id_), read_options(self._rows, then)
        if self._is_guarded and not (dead.then == then and self._is_same_group(id_, then)):
            return  # one of the ids was taken by another task before this timer came
        if not self._cancel_if_no_room(last, now):
            error = f"the task {id_} of its group is dead; retry that one, and this one follows"
            self._end(_delivery(last), FAILED, now, error=error)

    def _cancel_if_no_room(self, last: Task, now: int) -> bool:
        """Cancel the last task of a group if its queue would be one too many. Returns whether it was cancelled."""
        if not self._is_guarded or has_room_later(self.ledger, last.queue):
            return False
        self._end(_delivery(last), CANCELLED, now, error="there are too many queues; retry it when there are fewer")
        return True

    def _cancel(self, wanted: TaskCancelRequest, now: int) -> bytes:
        id_ = wanted.id
        delivery = self.ledger.find(id_)
        if delivery is None:
            end = read_end(self._rows, id_)
            if end is not None:
                if end.state == FAILED and is_subscription(read_options(self._rows, id_).queue):
                    self._remove(read_task(self._rows, id_), end)
                    end.state = CANCELLED
                return TaskCancelResponse(state=end.state).SerializeToString()
            if self._groups.left(id_) is None:
                raise NO_TASK.fresh()
            state = self._end(_delivery(read_options(self._rows, id_)), CANCELLED, now)
            return TaskCancelResponse(state=state).SerializeToString()
        if delivery.holder or delivery.is_behind:
            delivery.task.is_cancelled = True
            self.ledger.write(delivery)
            if delivery.is_behind:
                return TaskCancelResponse(state=CANCELLED).SerializeToString()
            self._cancelled.append((delivery.holder, delivery.number))
            return TaskCancelResponse(state=RUNNING).SerializeToString()
        self.ledger.withdraw(delivery)
        return TaskCancelResponse(state=self._end(delivery, CANCELLED, now)).SerializeToString()

    def _retry(self, wanted: TaskRetryRequest, now: int) -> None:
        id_ = wanted.id
        end = read_end(self._rows, id_)
        if end is None:
            if self._is_known(id_):
                return  # it has begun again already
            raise NO_TASK.fresh()
        if end.state == DONE:
            raise NOT_DEAD.fresh()
        task = read_options(self._rows, id_)
        self._forget_end(task, end)
        if task.unique_key:
            if self._other(task) is None:
                self._rows.put(_unique_row(task.queue, task.unique_key), id_.encode())
            else:
                task.unique_key = ""  # another one has taken its place, and keeps it
        if self._groups.left(id_) is None:
            self._offer(task, now, now)

    def _forget_end(self, task: Task, end: TaskEnd) -> None:
        self._rows.delete_large(ENDS + task.id.encode(), end.ByteSize())
        self.ledger.totals.bytes -= len(end.result)
        if end.state == FAILED:
            self.ledger.touch(task.queue).dead -= 1
        if end.state != DONE:
            self._rows.put(DEAD + task.id.encode(), None)

    # -- time ----------------------------------------------------------------------------------------

    def _change_time(self, group: WriteGroup, command: TimeCommand) -> AppliedResult:
        if command.HasField("correct_to"):
            cluster_time.correct(self._rows, group.current_revision, group.entry_time, command.correct_to)
        else:
            moved = command.move_schedule
            schedule = self._schedules.get(moved.name)
            if schedule is not None and schedule.timer == moved.timer:
                schedule.next_ms = moved.next_ms
                self._schedules.set(schedule, self.ledger.totals, self.ledger.next_number())
        return AppliedResult(group.latest_revision, b"")

    def _due(self, found: TasksDue, now: int) -> None:
        enough = self._rows.large_bytes + DUE_BYTES_MAX
        for timer in found.timers:
            if self._is_guarded and self._rows.large_bytes >= enough:
                break
            value = self._rows.get(timer)
            if value is None or timer_time(timer) > now:
                continue
            self._rows.drop(timer)
            kind, id_ = value[:1], value[1:].decode()
            if kind == DELIVERY:
                self.ledger.due(timer, id_, now)
            elif kind == _FORGET:
                self._forget(id_, timer, now)
            elif kind == _LATE:
                self._too_late(id_, timer_number(timer), now)
            elif kind == _IN_VAIN:
                then, _, dead = id_.partition("\0")
                self._waited_in_vain(then, dead, now)
            elif kind == schedules.TIMER:
                self._scheduled(timer, id_, found.next[id_], now)
        for token in found.tokens:
            delivery = self.ledger.held.get(token)
            if delivery is not None and 0 < delivery.at <= now:
                self._cancelled.append((delivery.holder, token))
                limit = delivery.hold_ms / 1000
                self._attempt_failed(self.ledger.settle(token), f"the attempt took longer than {limit:g} s", now)
        for queue in found.queues:
            self.ledger.touch(queue)

    def _scheduled(self, timer: bytes, name: str, next_ms: int, now: int) -> None:
        found = self._schedules.due(timer, name, next_ms)
        if found is not None:
            schedule, task = found
            if self._is_guarded:
                task.id = id_in_queue(self._rows, task.queue, task.id)
            # A member that lags may set a schedule back to the run just made, whose task may be forgotten by now.
            is_repeated = self._is_guarded and task.id == schedule.last_id
            id_ = task.id if is_repeated else self._create_all([task], now)[0]
            self._schedules.made(schedule, id_, task, self.ledger.totals, self.ledger.next_number())

    def _is_needed(self, then: str) -> bool:
        """The last task of a group still has to ask for the results of the others."""
        end = read_end(self._rows, then)
        return self._is_known(then) and (end is None or end.state != DONE)

    def _forget(self, id_: str, timer: bytes, now: int) -> None:
        end = read_end(self._rows, id_)
        if end is None or timer != timer_row(timer_time(timer), end.timer):
            return  # it was retried since
        task = read_task(self._rows, id_)
        if task.then and self._is_needed(task.then):
            end.timer = self._set_timer(now + KEEP_LONGER_MS * MILLISECOND, _FORGET, id_)
            self._rows.put_large(ENDS + id_.encode(), end.SerializeToString())
            return
        self._remove(task, end)

    def _remove(self, task: Task, end: TaskEnd) -> None:
        self._forget_end(task, end)
        if task.waits_for:
            self._groups.forget(task.id)
        if task.then:
            self._groups.unbind(task.id)
        size = self._rows.delete_large(TASKS + task.id.encode(), task.ByteSize())
        self.ledger.totals.bytes -= size + TASK_BYTES

    def _too_late(self, id_: str, number: int, now: int) -> None:
        delivery = self.ledger.find(id_)
        if delivery is not None and not (delivery.holder or delivery.attempt) and delivery.task.late == number:
            self.ledger.withdraw(delivery)
            self._end(delivery, FAILED, now, error="no worker has taken it in time")

    # -- queues, schedules and subscriptions --------------------------------------------------------------------

    def _set_queue(self, wanted: TaskSetQueueRequest, now: int) -> None:
        row = self.ledger.touch(wanted.name)
        if wanted.HasField("paused"):
            row.paused = wanted.paused
        if wanted.HasField("concurrency"):
            row.concurrency = wanted.concurrency
        if wanted.HasField("rate"):
            row.rate, row.next = wanted.rate, now

    def _set_schedule(self, wanted: TaskSetScheduleRequest, _now: int) -> None:
        self._schedules.set(wanted.schedule, self.ledger.totals, self.ledger.next_number())

    def _delete_schedule(self, wanted: TaskDeleteScheduleRequest, _now: int) -> None:
        self._schedules.delete(wanted.name, self.ledger.totals)

    def _delete_subscription(self, wanted: TaskDeleteSubscriptionRequest, _now: int) -> None:
        delete_subscription(self.ledger, wanted.name)

    def _feed(self, found: TasksFeed, now: int) -> None:
        """As `_create_all`, but faster: these tasks have few options, and all the same ones."""
        task = take_feed(self.ledger, found)
        prefix, common = task.id, _delivery(task).SerializeToString()
        count = size = 0
        for change in found.changes:
            place, order = change.place, change.order
            id_ = f"{prefix}{place.revision}.{place.sub}"
            if self._is_known(id_):
                id_ = id_in_queue(self._rows, found.queue, id_) if self._is_guarded else id_
                if self._is_known(id_):
                    continue
            task.id, task.payload, task.order = id_, change.key, order
            definition = task.SerializeToString()
            self._rows.put_large(TASKS + id_.encode(), definition)
            count, size = count + 1, size + len(definition)
            delivery = Delivery.FromString(common)
            delivery.item, delivery.order, delivery.at = id_, order, now
            self._enter(delivery, now)
        self.ledger.totals.bytes += size + count * TASK_BYTES
        self.ledger.queues[found.queue].submitted += count

    def _mark(self, wanted: TasksMark, _now: int) -> None:
        self.mark = wanted.id


async def _run_txn(
    group: WriteGroup, wanted: TaskSubmitRequest | TaskCompleteRequest, answer: bool
) -> tuple[bool, AppliedResult | KvError | None]:
    """Carry out the txn of a request. Returns whether its compares held, and its result if there is a txn."""
    if not wanted.HasField("txn"):
        return True, None
    check_txn(wanted.txn, None)
    return await txn(group, wanted.txn, answer)


def _with_txn(
    response: TaskSubmitResponse | TaskCompleteResponse, done: AppliedResult | KvError | None
) -> bytes | KvError:
    """Encode a response. That of its txn may be large, so it is appended without being parsed."""
    if isinstance(done, KvError):
        return done
    return response.SerializeToString() + (b"" if done is None else field(_TXN_TAG, done.body))


def _delivery(task: Task) -> Delivery:
    delivery = Delivery(
        queue=task.queue, item=task.id, priority=task.priority, hold_ms=task.run_timeout_ms, order=task.order
    )
    if task.heartbeat_timeout_ms or task.keep_ms or task.unique_key or task.then:
        note = TaskDelivery(
            heartbeat_ms=task.heartbeat_timeout_ms, keep_ms=task.keep_ms, unique_key=task.unique_key, then=task.then
        )
        delivery.task.CopyFrom(note)
    return delivery


def _unique_row(queue: str, key: str) -> bytes:
    return _UNIQUE + queue.encode() + b"\0" + key.encode()
