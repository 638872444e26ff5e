"""kvstore.v1.Tasks: changes go through the log, and queries read the store. Worker streams are in workers.py."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, final

from google.protobuf.message import Message

from kvstore.auth.table import NOBODY, Identity
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import TaskState
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.auth import Login
from kvstore.server.background import Background
from kvstore.server.fitness import Condition
from kvstore.server.members.features import BATCHED_ACKS, TASKS
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.requests.proposal import Proposal
from kvstore.server.server import KvServer
from kvstore.server.tasks.cron import first_time
from kvstore.services.calls import fail_on_error, parsed
from kvstore.services.permissions import check, check_unchanged
from kvstore.services.tasks.attempt_encoder import check_redeliverable
from kvstore.services.tasks.checks import (
    QUEUES_MAX,
    bad_request,
    check_complete,
    check_complete_many,
    check_delete_schedule,
    check_name,
    check_set_queue,
    check_submit,
    check_task_reference,
    fill_in_schedule,
    txns_of,
)
from kvstore.services.tasks.completions import Completions
from kvstore.services.tasks.lists import Lists
from kvstore.services.tasks.old_levels import check_early
from kvstore.services.tasks.schedule_list import visible_schedules
from kvstore.services.tasks.space import admit_to_quota
from kvstore.services.tasks.workers import Workers
from kvstore.services.writes import Writes, request_id_of
from kvstore.state.checks import check_txn
from kvstore.state.command import Op
from kvstore.state.queue_commands import TaskEvents
from kvstore.state.tasks.admission.ids import id_to_read
from kvstore.state.tasks.admission.permissions import refuse_reading_queue, refuse_reading_task
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.reads import NO_TASK, PAGE_BYTES, PRUNED, no_journal, queue_of, read_status
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.journals import read_entries, read_head
from kvstore.state.tasks.tables.schedules import read_schedule, stored_name
from kvstore.state.tasks.timer_rows import MILLISECOND

WAITING_MAX: Final = 20_000  # maximum number of calls that wait for a task to finish
WAIT_SECONDS: Final = 10.0  # after this time a waiting call gets the current status, and the client calls again
TICK_SECONDS: Final = 0.5


_FINISHED_STATES: Final = frozenset((TaskState.DONE, TaskState.FAILED, TaskState.CANCELLED))


class Waiter(NamedTuple):
    call: Call
    login: Login
    since: float


@final
class TaskService:
    def __init__(self, server: KvServer, writes: Writes, background: Background) -> None:
        self._server = server
        self._workers = Workers(server)
        self._writes = writes
        self._waiting: dict[str, list[Waiter]] = {}  # by task id: the calls that wait for the task to finish
        self._waiter_count = 0  # the number of calls in `_waiting`
        self._lists = Lists(server)
        self._background = background
        server.tasks.on_events.append(self._on_events)
        server.store.on_swap.append(self._on_snapshot_installed)

    def register(self, rpc: RpcServer) -> None:
        max_ops = self._server.config.max_txn_ops
        for operation, message, validate in (
            ("submit", pb.TaskSubmitRequest, partial(check_submit, max_ops)),
            ("complete", pb.TaskCompleteRequest, partial(check_complete, max_ops)),
            ("complete_many", pb.TaskCompleteManyRequest, partial(check_complete_many, max_ops)),
            ("fail", pb.TaskFailRequest, check_task_reference),
            ("cancel", pb.TaskCancelRequest, check_task_reference),
            ("retry", pb.TaskRetryRequest, check_task_reference),
            ("set_queue", pb.TaskSetQueueRequest, lambda request: check_set_queue(self._server.tasks.ledger, request)),
            ("set_schedule", pb.TaskSetScheduleRequest, self._prepare_schedule),
            ("delete_schedule", pb.TaskDeleteScheduleRequest, check_delete_schedule),
        ):
            method = "".join([part.title() for part in operation.split("_")])  # "set_queue" becomes "SetQueue"
            handler = partial(self._handle_changes, operation, message.FromString, validate)
            rpc.add_calls(f"/kvstore.v1.Tasks/{method}", handler)

        self.add_method(rpc, "Get", pb.TaskGetRequest, self._get)
        self.add_method(rpc, "Journal", pb.TaskJournalRequest, self._journal)
        self.add_method(rpc, "List", pb.TaskListRequest, self._list)
        self.add_method(rpc, "Names", pb.TaskNamesRequest, self._names)
        self.add_method(rpc, "Queues", pb.TaskQueuesRequest, self._queues)
        self.add_method(rpc, "Schedules", pb.TaskSchedulesRequest, self._schedules)
        rpc.add_stream("/kvstore.v1.Tasks/Work", self._workers.open)

    # -- changes -------------------------------------------------------------------------------------

    def _prepare_schedule(self, request: pb.TaskSetScheduleRequest) -> None:
        """Validate the schedule and fill in the time of its next run. Raises KvError."""
        schedule = request.schedule
        fill_in_schedule(schedule)
        if request.owner:
            check_name("the name of an app", request.owner)

        rows = TaskRows(self._server.store)
        # Find the schedule that this one replaces. If its name was taken, it is stored under its name and queue.
        stored = read_schedule(rows, stored_name(schedule.name, schedule.task.queue))
        if stored is None:
            stored = read_schedule(rows, schedule.name)
        is_of_other_queue = stored is not None and stored.task.queue != schedule.task.queue
        if is_of_other_queue and self._server.store.auth.enabled:
            stored = None  # the stored schedule may belong to another team, so it is not the one being replaced

        now = self._server.log_time()
        offset = read_offset(self._server.store)  # how far the log's time is ahead of the cluster's
        schedule.next_ms = first_time(schedule, stored, now // MILLISECOND, offset // MILLISECOND)

    def _handle_changes(
        self, operation: str, parse: Callable[[bytes], Any], validate: Callable[[Any], None], calls: list[Call]
    ) -> None:
        """Propose requests, once the cluster supports tasks. `operation` is their type, such as "submit"."""
        if self._server.features.has_level:
            self._admit_and_propose(operation, parse, validate, calls)
            return
        propose = partial(self._admit_and_propose, operation, parse, validate, calls)
        self._server.features.when_enabled(TASKS, propose, partial(_fail_all, calls))

    def _admit_and_propose(
        self, operation: str, parse: Callable[[bytes], Any], validate: Callable[[Any], None], calls: list[Call]
    ) -> None:
        """Validate the calls, check the storage quota and the cost of their txns, and propose those that pass."""
        valid = parsed(calls, parse, validate)
        fitting = admit_to_quota(self._server, valid, partial(_commands_of, operation))
        admitted = [(call, request) for call, request in fitting if self._admit_txns(operation, call, request)]
        self._propose_admitted(operation, admitted)

    def _admit_txns(self, operation: str, call: Call, request: Any) -> bool:
        """Return True if the request can be proposed at once. Otherwise fail it, or measure and propose it later."""
        txns = txns_of(request)
        if not txns:
            return True
        is_costly = any(check_txn(txn, max_ops=None) for txn in txns)
        return self._writes.admit(call, txns, is_costly, partial(self._propose_admitted, operation, [(call, request)]))

    def _propose_admitted(self, operation: str, admitted: list[tuple[Call, Any]]) -> None:
        proposals: list[Proposal] = []
        for call, request in admitted:
            try:
                proposals += self._build_proposals(operation, call, request)
            except KvError as error:
                call.fail(error)
        if proposals:
            self._server.propose(proposals)

    def _build_proposals(self, operation: str, call: Call, request: Any) -> list[Proposal]:
        """Return what a request puts into the log. Raises KvError."""
        server = self._server
        who = server.auth.identify(call) if server.store.auth.enabled else NOBODY
        request_id = request_id_of(call)
        done = partial(self._writes.respond, call)
        is_ack = operation == "complete_many" and request.is_ack
        if is_ack and server.features.poll(BATCHED_ACKS):
            return [Proposal(Op.ACK, call.request, done, who.user, who.revision)]
        if operation == "retry":
            check_redeliverable(server.store, who, request.id)

        commands = _commands_of(operation, request)
        if server.store.feature_level < schema.LEVEL_TASK_INDEX:
            for command in commands:
                check_early(server.store, server.tasks.ledger, command, who)
        if operation != "complete_many":
            raw = commands[0].SerializeToString()
            tag = idempotency_tag_of(call, operation.encode(), call.request)
            return [Proposal(Op.TASK, raw, done, who.user, who.revision, request_id, tag)]

        # Each attempt is a separate command, and an idempotency tag can cover only one. No tag is needed here, because
        # the attempts' fencing tokens already make retries safe.
        answer = Completions(len(commands), done).answer
        proposals = []
        for position, command in enumerate(commands):
            raw = command.SerializeToString()
            proposals.append(Proposal(Op.TASK, raw, partial(answer, position), who.user, who.revision, request_id))
        return proposals

    # -- queries -------------------------------------------------------------------------------------

    def add_method(
        self, rpc: RpcServer, method: str, message: Any, handler: Callable[[Call, Any], Coroutine[Any, Any, None]]
    ) -> None:
        """Register a method whose handler runs in a task for each call. The handler responds, or raises KvError."""

        async def handle(call: Call, request: Any) -> None:
            with fail_on_error(call, "task query failed"):
                await handler(call, request)

        def received(calls: list[Call]) -> None:
            for call, request in parsed(calls, message.FromString):
                self._background.start(handle(call, request))

        rpc.add_calls(f"/kvstore.v1.Tasks/{method}", received)

    def _check_readable(self, who: Identity, status: pb.TaskStatus) -> None:
        check(refuse_reading_task(self._server.store.auth, who, status.task, self._server.store))
        if status.is_pruned:
            raise PRUNED.fresh()

    def reply(self, call: Call, response: Message) -> None:
        call.reply(self._server.header(self._server.store.current_revision) + response.SerializeToString())

    async def _get(self, call: Call, request: pb.TaskGetRequest) -> None:
        await self._server.linearizable()
        login = Login(self._server.auth, call)
        if not request.is_exact:
            # Look the id up in the user's queues. If the client has explicitly set `is_exact` to false, an id that
            # matches several tasks is an error.
            must_be_unique = request.HasField("is_exact")
            request.id = id_to_read(self._server.store, login.identity(), request.id, must_be_unique)
        status = read_status(self._server.store, request.id)
        if status is None:
            raise NO_TASK.fresh()
        self._check_readable(login.identity(), status)

        if status.state in _FINISHED_STATES or not request.wait:
            self.reply(call, pb.TaskGetResponse(status=status))
        elif self._waiter_count >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        else:
            waiter = Waiter(call, login, asyncio.get_running_loop().time())
            self._waiting.setdefault(request.id, []).append(waiter)
            self._waiter_count += 1

    async def _journal(self, call: Call, request: pb.TaskJournalRequest) -> None:
        await self._server.linearizable()
        store = self._server.store
        rows = TaskRows(store)
        request.id = id_to_read(store, self._server.auth.identify(call), request.id)
        journal = read_head(rows, request.id)
        # The task is read only to tell a missing task from a missing journal, or to check permissions.
        if journal is None or store.auth.enabled:
            queue = queue_of(rows, request.id)
            if queue is None:
                raise NO_TASK.fresh()
            check(refuse_reading_queue(store.auth, self._server.auth.identify(call), queue))
        if journal is None:
            raise no_journal(rows, request.id).fresh()

        has_newer_entries = request.after < journal.last
        entries = read_entries(rows, journal.serial, request.after, PAGE_BYTES) if has_newer_entries else []
        response = pb.TaskJournalResponse(
            entries=entries,
            more=bool(entries) and entries[-1].number < journal.last,
            serial=journal.serial,
            seen=journal.seen,
            now_ms=store.last_entry_time // MILLISECOND,
            offset_ms=read_offset(store) // MILLISECOND,
        )
        self.reply(call, response)

    async def _list(self, call: Call, request: pb.TaskListRequest) -> None:
        self.reply(call, await self._lists.tasks(call, request))

    async def _names(self, call: Call, _: pb.TaskNamesRequest) -> None:
        self.reply(call, await self._lists.names(call))

    async def _schedules(self, call: Call, request: pb.TaskSchedulesRequest) -> None:
        await self._server.linearizable()
        store = self._server.store
        who = self._server.auth.identify(call)
        table = store.auth
        check(table.refuse_stale(who))
        schedules, more = await visible_schedules(store, who, request)
        check_unchanged(self._server, table)

        offset_ms = read_offset(store) // MILLISECOND
        for schedule in schedules:
            if schedule.next_ms:
                schedule.next_ms -= offset_ms  # convert the log's time to the cluster time, which clients see
        self.reply(call, pb.TaskSchedulesResponse(schedules=schedules, more=more))

    async def _queues(self, call: Call, request: pb.TaskQueuesRequest) -> None:
        await self._server.linearizable()
        table = self._server.store.auth
        ledger = self._server.tasks.ledger
        if len(request.names) > QUEUES_MAX:
            raise bad_request(f"{len(request.names)} names of queues; at most {QUEUES_MAX} are allowed")
        who = self._server.auth.identify(call)
        check(table.refuse_stale(who))
        for name in request.names:
            check(refuse_reading_queue(table, who, name))

        names = set(ledger.queues)
        if request.with_finished:
            names.update(ledger.usage.stored)  # includes the queues that have only finished tasks
        if request.names:
            names.intersection_update(request.names)
        visible = [name for name in sorted(names) if refuse_reading_queue(table, who, name) is None]
        self.reply(call, pb.TaskQueuesResponse(queues=[queue_info(ledger, name) for name in visible]))

    # -- notifying calls that wait -------------------------------------------------------------------

    def _on_events(self, events: TaskEvents) -> None:
        if self._waiting:
            for id_ in events.ended:
                if id_ in self._waiting:
                    self._respond_to(self._take_waiters(id_), read_status(self._server.store, id_))

    def _take_waiters(self, id_: str) -> list[Waiter]:
        waiters = self._waiting.pop(id_)
        self._waiter_count -= len(waiters)
        return waiters

    def _respond_to(self, waiters: list[Waiter], status: pb.TaskStatus | None) -> None:
        """Respond to calls that wait for a task.

        Permissions are checked again, because they may have changed, or the id may belong to another task by now.
        """
        if status is None:
            _fail_all([waiter.call for waiter in waiters], NO_TASK)
            return
        header = self._server.header(self._server.store.current_revision)
        response = header + pb.TaskGetResponse(status=status).SerializeToString()
        for call, login, _ in waiters:
            try:
                self._check_readable(login.identity(), status)
            except KvError as error:
                call.fail(error)
            else:
                call.reply(response)

    def _on_snapshot_installed(self) -> None:
        """After a snapshot has replaced the state, respond to the calls whose tasks have finished in it.

        Installing a snapshot produces no task events.
        """
        for id_ in list(self._waiting):
            status = read_status(self._server.store, id_)
            if status is None or status.state in _FINISHED_STATES:
                self._respond_to(self._take_waiters(id_), status)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self._workers.tick(loop.time())
            if self._server.node.fitness.condition is Condition.STALLED:
                # A stalled member would not see the tasks finish, so respond to all waiting calls now. When the clients
                # call again, they are sent to other members.
                self._release_waiters(loop.time())
            else:
                self._release_waiters(loop.time() - WAIT_SECONDS)

    def _release_waiters(self, before: float) -> None:
        """Send the current status to the calls that began to wait before this time, and drop the cancelled calls."""
        for id_, waiters in list(self._waiting.items()):
            overdue = [waiter for waiter in waiters if waiter.since < before]
            if overdue:
                self._respond_to(overdue, read_status(self._server.store, id_))
            waiters[:] = [waiter for waiter in waiters if waiter.since >= before and not waiter.call.cancelled]
            if not waiters:
                del self._waiting[id_]
        self._waiter_count = sum(map(len, self._waiting.values()))


def _commands_of(operation: str, request: Any) -> list[pb.TaskCommand]:
    """Return the commands that a request puts into the log."""
    if isinstance(request, pb.TaskCompleteManyRequest):
        return [pb.TaskCommand(complete=attempt) for attempt in request.attempts]
    return [pb.TaskCommand(**{operation: request})]


def _fail_all(calls: list[Call], error: KvError) -> None:
    for call in calls:
        call.fail(error)


def queue_info(ledger: Ledger, name: str) -> pb.TaskQueue:
    """Return the settings and counts of a queue."""
    queue = ledger.queues.get(name)
    stored_bytes = max(ledger.usage.stored.get(name, 0), 0)
    if queue is None:
        return pb.TaskQueue(name=name, stored_bytes=stored_bytes)
    return pb.TaskQueue(
        name=name,
        stored_bytes=stored_bytes,
        paused=queue.row.paused,
        concurrency=queue.row.concurrency,
        rate=queue.row.rate,
        # `behind` counts the tasks that wait for an earlier task with the same ordering key.
        waiting=queue.row.waiting + queue.row.behind,
        delayed=queue.row.delayed,
        running=queue.running,
        dead=queue.row.dead,
        workers=queue.worker_count,
    )
