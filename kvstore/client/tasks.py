"""Tasks as the wire has them: `client.tasks`. Programs use kvstore.tasks, which is built on it.

Every call may be sent again, and is, until a member has answered: a task is known by its id, an attempt by its token.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, final

import grpc.aio

from kvstore.client.calls import Calls
from kvstore.client.endpoints import EOF, Endpoint, EndpointPool, to_client_error
from kvstore.client.errors import ClientError, PreconditionFailed, Unavailable, Unimplemented, from_status
from kvstore.client.types import TxnResult
from kvstore.errors import APPLIED, Code
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.pb.tasks_pb2 import Task, TaskState

CONNECT_SECONDS: Final = 2.0
COMPLETIONS_MAX: Final = 100  # of attempts, in one request
COMPLETION_BYTES_MAX: Final = 8 << 10  # a larger one has a request of its own


@dataclass(frozen=True, slots=True)
class Submitted:
    ids: tuple[str, ...]  # none where the compares of the txn did not hold
    repeated: bool  # it had been done before
    txn: TxnResult | None


@dataclass(frozen=True, slots=True)
class Completed:
    completed: bool  # False: the compares of the txn did not hold, and the attempt goes on
    txn: TxnResult | None


@dataclass(frozen=True, slots=True)
class TaskInfo:
    id: str
    queue: str
    name: str
    payload: bytes
    priority: int
    state: str  # "waiting", "delayed", "blocked", "running", "done", "failed" or "cancelled"
    attempt: int
    worker: int
    progress: str
    error: str
    result: bytes
    time_ms: int  # since 1970: until when it waits, or when it ended
    then: str = ""  # the id of the last task of its group

    @staticmethod
    def of(message: pb.TaskStatus) -> "TaskInfo":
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
        )


@dataclass(frozen=True, slots=True)
class QueueInfo:
    name: str
    paused: bool
    concurrency: int  # tasks at once; 0: no limit
    rate: float  # starts in a second; 0: no limit
    waiting: int
    delayed: int
    running: int
    dead: int
    workers: int


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """Tasks that are made again and again."""

    name: str
    cron: str  # "" where it has an interval
    every: float  # seconds; 0 where it has a `cron`
    time_zone: str
    queue: str
    task: str  # its name
    payload: bytes
    paused: bool
    may_overlap: bool
    next_ms: int  # since 1970: when the next task is made; 0: never, it is paused
    last_id: str  # of the newest task
    skipped: int  # how often none was made, for the one before had not ended

    @staticmethod
    def of(message: pb.TaskSchedule) -> "ScheduleInfo":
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
        )


@dataclass(frozen=True, slots=True)
class SubscriptionInfo:
    """One that many readers share."""

    name: str
    topic: str  # a name or a pattern; "" where it reads the keys from `key` up to `range_end`
    key: bytes
    range_end: bytes
    waiting: int  # messages that no reader has got yet; counted up to 10,000 behind the first 1,000
    running: int  # that readers have
    delayed: int  # that have failed, and are read again later
    parked: int  # the former name of `dead_letters`
    readers: int  # the former name of `consumers`
    revision: int  # up to here, all messages are read or wait in the first 1,000
    missed_revision: int  # the history had forgotten messages before this revision when their turn came; 0: none

    @property
    def dead_letters(self) -> int:
        """The number of dead-lettered messages."""
        return self.parked

    @property
    def consumers(self) -> int:
        """The number of consumers in the group."""
        return self.readers

    @staticmethod
    def of(message: pb.Subscription) -> "SubscriptionInfo":
        queue = message.queue
        return SubscriptionInfo(
            name=message.name,
            topic=message.pattern,
            key=message.key,
            range_end=message.range_end,
            waiting=queue.waiting + message.unread,
            running=queue.running,
            delayed=queue.delayed,
            parked=queue.dead,
            readers=queue.workers,
            revision=message.place.revision,
            missed_revision=message.missed_revision,
        )


def new_id() -> str:
    """It begins with the time, so tasks that wait together lie together on the disk, however many there are."""
    return f"{time.time_ns() >> 8:014x}{secrets.token_hex(9)}"


def state_name(state: "TaskState.ValueType") -> str:
    return TaskState.Name(state).lower()


def _txn(message: Any) -> TxnResult | None:
    return TxnResult.of(message.txn) if message.HasField("txn") else None


@final
class TaskCalls:
    def __init__(self, calls: Calls, pool: EndpointPool) -> None:
        self._read = calls.read
        self._write = calls.repeat
        self._pool = pool
        self._completions = _CompletionBatcher(calls)

    async def submit(
        self, tasks: Sequence[Task], txn: TxnRequest | None = None, *, timeout: float | None = None
    ) -> Submitted:
        """Make tasks; with a txn, all of it or nothing. A task without an id is given one here."""
        for task in tasks:
            task.id = task.id or new_id()
        request = pb.TaskSubmitRequest(tasks=tasks, txn=txn)
        response = await self._write(lambda e: e.tasks.Submit, request, timeout)
        return Submitted(tuple(response.ids), response.repeated, _txn(response))

    async def complete(
        self,
        id_: str,
        token: int,
        result: bytes = b"",
        txn: TxnRequest | None = None,
        tasks: Sequence[Task] = (),
        *,
        timeout: float | None = None,
    ) -> Completed:
        """End an attempt, in one change with what it writes and the tasks that follow. PreconditionFailed when the
        attempt is over."""
        for task in tasks:
            task.id = task.id or new_id()
        request = pb.TaskCompleteRequest(id=id_, token=token, result=result, txn=txn, tasks=tasks)
        response = await self._completions.complete(request, timeout)
        return Completed(response.completed, _txn(response))

    async def complete_many(self, attempts: Sequence[tuple[str, int]]) -> None:
        """End up to 1,000 attempts that write nothing, by id and token. Those that are over already are skipped."""
        request = pb.TaskCompleteManyRequest(is_ack=True)
        for id_, token in attempts:
            request.attempts.add(id=id_, token=token)
        with suppress(Unimplemented):  # the member is older than such requests
            response = await self._write(lambda e: e.tasks.CompleteMany, request, None)
            attempts = [one for one, found in zip(attempts, response.attempts, strict=False) if found.code]
        for id_, token in attempts:
            with suppress(PreconditionFailed):
                await self.complete(id_, token)

    async def fail(
        self,
        id_: str,
        token: int,
        error: str = "",
        *,
        is_final: bool = False,
        is_released: bool = False,
        is_leaving: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Returns the task's state from then on.

        is_final: no retry helps. is_released: it was not the task's fault. is_leaving: hand this worker nothing more.
        """
        request = pb.TaskFailRequest(
            id=id_, token=token, error=error, is_final=is_final, is_released=is_released, is_leaving=is_leaving
        )
        return state_name((await self._write(lambda e: e.tasks.Fail, request, timeout)).state)

    async def cancel(self, id_: str, *, timeout: float | None = None) -> str:
        """Returns its state: "running" where its worker has been told, and will end it."""
        return state_name((await self._write(lambda e: e.tasks.Cancel, pb.TaskCancelRequest(id=id_), timeout)).state)

    async def retry(self, id_: str, *, timeout: float | None = None) -> None:
        """Begin a task again that has failed or was cancelled."""
        await self._write(lambda e: e.tasks.Retry, pb.TaskRetryRequest(id=id_), timeout)

    async def get(self, id_: str, *, wait: bool = False, timeout: float | None = None) -> TaskInfo:
        """wait: answer when it has ended, or after ten seconds as it is then."""
        request = pb.TaskGetRequest(id=id_, wait=wait)
        return TaskInfo.of((await self._read(lambda e: e.tasks.Get, request, timeout)).status)

    async def find(
        self,
        queue: str = "",
        state: str = "",
        *,
        prefix: str = "",
        limit: int = 100,
        after: str = "",
        timeout: float | None = None,
    ) -> tuple[list[TaskInfo], str]:
        """Tasks in the order of their ids, and `after` for the next page; "" on the last one. prefix: of the ids."""
        wanted = TaskState.Value(state.upper()) if state else TaskState.UNKNOWN
        request = pb.TaskListRequest(queue=queue, state=wanted, after=after, limit=limit, prefix=prefix)
        response = await self._read(lambda e: e.tasks.List, request, timeout)
        return [TaskInfo.of(one) for one in response.tasks], response.after if response.more else ""

    async def queues(self, *, timeout: float | None = None) -> list[QueueInfo]:
        response = await self._read(lambda e: e.tasks.Queues, pb.TaskQueuesRequest(), timeout)
        return [
            QueueInfo(
                name=one.name,
                paused=one.paused,
                concurrency=one.concurrency,
                rate=one.rate,
                waiting=one.waiting,
                delayed=one.delayed,
                running=one.running,
                dead=one.dead,
                workers=one.workers,
            )
            for one in response.queues
        ]

    async def set_queue(
        self,
        name: str,
        *,
        paused: bool | None = None,
        concurrency: int | None = None,
        rate: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change limits of a queue: 0 lifts one, and those that are left out stay."""
        request = pb.TaskSetQueueRequest(name=name, paused=paused, concurrency=concurrency, rate=rate)
        await self._write(lambda e: e.tasks.SetQueue, request, timeout)

    async def schedules(self, *, timeout: float | None = None) -> list[ScheduleInfo]:
        found: list[ScheduleInfo] = []
        more = True
        while more:
            request = pb.TaskSchedulesRequest(after=found[-1].name if found else "")
            response = await self._read(lambda e: e.tasks.Schedules, request, timeout)
            found += map(ScheduleInfo.of, response.schedules)
            more = response.more
        return found

    async def set_schedule(
        self,
        name: str,
        task: Task,
        *,
        cron: str = "",
        every: float = 0,
        time_zone: str = "",
        paused: bool = False,
        may_overlap: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Make such a task again and again: by a line of cron (minute hour day month weekday), or every so many
        seconds. It takes the place of the schedule with this name. may_overlap: also while the task before has not
        ended."""
        schedule = pb.TaskSchedule(
            name=name,
            cron=cron,
            every_ms=round(every * 1000),
            time_zone=time_zone,
            task=task,
            paused=paused,
            may_overlap=may_overlap,
        )
        schedule.task.id = ""  # each of its tasks has its own
        await self._write(lambda e: e.tasks.SetSchedule, pb.TaskSetScheduleRequest(schedule=schedule), timeout)

    async def delete_schedule(self, name: str, *, timeout: float | None = None) -> None:
        """Its tasks stay. Raises NotFound."""
        await self._write(lambda e: e.tasks.DeleteSchedule, pb.TaskDeleteScheduleRequest(name=name), timeout)

    async def subscriptions(self, *, timeout: float | None = None) -> list[SubscriptionInfo]:
        """Those that many readers share."""
        found: list[SubscriptionInfo] = []
        more = True
        while more:
            request = pb.TaskSubscriptionsRequest(after=found[-1].name if found else "")
            response = await self._read(lambda e: e.tasks.Subscriptions, request, timeout)
            found += map(SubscriptionInfo.of, response.subscriptions)
            more = response.more
        return found

    async def set_subscription(self, request: pb.TaskSetSubscriptionRequest, *, timeout: float | None = None) -> None:
        """Programs use `Client.consume`. Raises PreconditionFailed if it is to be kept and reads other keys."""
        await self._write(lambda e: e.tasks.SetSubscription, request, timeout)

    async def delete_subscription(self, name: str, *, timeout: float | None = None) -> None:
        """With all that waits or is parked in it. The messages stay in their topic. Raises NotFound."""
        await self._write(lambda e: e.tasks.DeleteSubscription, pb.TaskDeleteSubscriptionRequest(name=name), timeout)

    def work(self, worker: int, queues: Sequence[str], capacity: int) -> "WorkStream":
        """worker: the id of a lease that is kept alive."""
        return WorkStream(self._pool, worker, queues, capacity)


@final
class _CompletionBatcher:
    """Attempts that a program ends at the same moment are told in one request."""

    def __init__(self, calls: Calls) -> None:
        self._write = calls.repeat
        self._waiting: list[_Completion] = []
        self._sending: set[asyncio.Task[None]] = set()  # the loop keeps only weak references to tasks

    async def complete(self, request: pb.TaskCompleteRequest, timeout: float | None) -> pb.TaskCompleteResponse:
        if timeout is not None or request.ByteSize() > COMPLETION_BYTES_MAX:
            return await self._write(lambda e: e.tasks.Complete, request, timeout)
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._flush)
        one = _Completion(request, loop.create_future())
        self._waiting.append(one)
        return await one.future

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        for at in range(0, len(waiting), COMPLETIONS_MAX):
            task = asyncio.create_task(self._send_batch(waiting[at : at + COMPLETIONS_MAX]))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    async def _send_batch(self, batch: "list[_Completion]") -> None:
        if len(batch) == 1:
            await self._send_one(batch[0])
            return
        request = pb.TaskCompleteManyRequest(attempts=[one.request for one in batch])
        try:
            response = await self._write(lambda e: e.tasks.CompleteMany, request, None)
        except Unavailable as error:
            for one in batch:
                one.fail(type(error)(error.message, error.code, outcome_unknown=error.outcome_unknown))
        except Exception:  # one of them is malformed, or the member is older than such requests
            await asyncio.gather(*[self._send_one(one) for one in batch])
        else:
            refused = []
            for one, found in zip(batch, response.attempts, strict=True):
                if found.error.startswith(APPLIED):  # to send it again would run its txn again
                    one.fail(from_status(Code(found.code), found.error, mutation=True))
                elif found.code:
                    refused.append(one)  # it may only need another login, or patience
                else:
                    one.succeed(found.response)
            await asyncio.gather(*[self._send_one(one) for one in refused])

    async def _send_one(self, one: "_Completion") -> None:
        try:
            one.succeed(await self._write(lambda e: e.tasks.Complete, one.request, None))
        except Exception as error:  # whatever it is, it is for who waits
            one.fail(error)


@dataclass(frozen=True, slots=True)
class _Completion:
    request: pb.TaskCompleteRequest
    future: "asyncio.Future[pb.TaskCompleteResponse]"

    def succeed(self, response: pb.TaskCompleteResponse) -> None:
        if not self.future.done():  # its caller has not given up
            self.future.set_result(response)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


@final
class WorkStream:
    """What a worker is handed, by whichever member can be reached. Iterate over it once.

    After each new connection comes all that the worker holds, so an attempt may come more than once.
    """

    def __init__(self, pool: EndpointPool, worker: int, queues: Sequence[str], capacity: int) -> None:
        self._pool = pool
        self._hello = pb.TaskWorkRequest(worker=worker, queues=queues, capacity=capacity)
        self._outbox: asyncio.Queue[pb.TaskWorkRequest] = asyncio.Queue()

    def set_capacity(self, capacity: int) -> None:
        """0: nothing more, please."""
        self._hello.capacity = capacity
        self._outbox.put_nowait(self._hello)

    def beat(self, progress: dict[int, str]) -> None:
        """Attempts that are at work, by token, with what there is to tell of each."""
        beats = [pb.TaskBeat(token=token, progress=text) for token, text in progress.items()]
        self._outbox.put_nowait(pb.TaskWorkRequest(beats=beats, is_beat=True))

    async def __aiter__(self) -> AsyncIterator[pb.TaskWorkResponse]:
        """Raises ClientError when the worker cannot go on: NotFound when its lease has ended."""
        while True:
            endpoint = self._pool.pick()
            try:
                await endpoint.connect(CONNECT_SECONDS)
                async for message in self._follow(endpoint):
                    yield message
            except Unavailable:
                self._pool.failed(endpoint)
            except ClientError as error:
                if not endpoint.wants_login(error):
                    raise
                self._pool.failed(endpoint)
            await asyncio.sleep(self._pool.wait_seconds())

    async def _follow(self, endpoint: Endpoint) -> AsyncIterator[pb.TaskWorkResponse]:
        outbox = self._outbox = asyncio.Queue()
        outbox.put_nowait(self._hello)
        call: Any = endpoint.tasks.Work(_requests(outbox), metadata=(("hasleader", "true"),))
        try:
            while (message := await call.read()) is not EOF:
                self._pool.succeeded(endpoint)
                yield message
            raise Unavailable(f"{endpoint.url} ended the worker's stream")
        except grpc.aio.AioRpcError as failure:
            raise to_client_error(failure, endpoint, mutation=False) from None
        finally:
            with suppress(Exception):
                call.cancel()


async def _requests(outbox: "asyncio.Queue[pb.TaskWorkRequest]") -> AsyncIterator[pb.TaskWorkRequest]:
    while True:
        yield await outbox.get()
