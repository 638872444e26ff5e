"""kvstore.v1.Tasks: registers its methods, and serves its queries from the store after a read barrier.

The methods that go through the log are in changes.py, and the streams of workers in workers.py.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

from google.protobuf.message import Message

from kvstore.auth.table import Identity
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.services.tasks.changes import register_changes
from kvstore.queues.services.tasks.checks import (
    QUEUES_MAX,
    bad_request,
)
from kvstore.queues.services.tasks.listing.key_holders import add_key_holders
from kvstore.queues.services.tasks.listing.schedule_list import visible_schedules
from kvstore.queues.services.tasks.lists import Lists
from kvstore.queues.services.tasks.waiters import FINISHED_STATES, TaskWaiters
from kvstore.queues.services.tasks.workers import Workers
from kvstore.queues.state.tasks.admission.ids import id_to_read
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_queue, refuse_reading_task
from kvstore.queues.state.tasks.commands.failures import describe_refusals
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.reads import NO_TASK, PAGE_BYTES, PRUNED, no_journal, queue_of, read_status
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import read_entries, read_head
from kvstore.queues.state.tasks.tables.message_copies import read_copy
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.access import Auth, Login
from kvstore.store.background import Background
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.services.calls import fail_on_error, parsed
from kvstore.store.services.permissions import check, check_unchanged
from kvstore.store.services.writes import Writes
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from raft.fitness.rule import Condition

WAITING_MAX: Final = 20_000  # maximum number of calls that wait for a task to finish
WAIT_SECONDS: Final = 10.0  # after this time a waiting call gets the current status, and the client calls again
TICK_SECONDS: Final = 0.5


@final
class TaskService:
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        tasks: Tasks,
        alarms: Alarms,
        quota: Quota,
        writes: Writes,
        background: Background,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._alarms = alarms
        self._quota = quota
        self._workers = Workers(replica, auth, tasks)
        self._writes = writes
        self._waiters = TaskWaiters(replica, tasks, self._check_readable)
        self._lists = Lists(replica, auth, tasks)
        self._background = background

    def register(self, rpc: RpcServer) -> None:
        register_changes(rpc, self._replica, self._auth, self._tasks, self._alarms, self._quota, self._writes)
        self.add_method(rpc, "Get", pb.TaskGetRequest, self._get)
        self.add_method(rpc, "Journal", pb.TaskJournalRequest, self._journal)
        self.add_method(rpc, "List", pb.TaskListRequest, self._list)
        self.add_method(rpc, "Names", pb.TaskNamesRequest, self._names)
        self.add_method(rpc, "Queues", pb.TaskQueuesRequest, self._queues)
        self.add_method(rpc, "Schedules", pb.TaskSchedulesRequest, self._schedules)
        rpc.add_stream("/kvstore.v1.Tasks/Work", self._workers.open)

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

    def reply(self, call: Call, response: Message) -> None:
        call.reply(self._replica.header(self._replica.store.current_revision) + response.SerializeToString())

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(seconds_to_beat(TICK_SECONDS))
            self._workers.tick(loop.time())
            if self._replica.node.fitness.condition is Condition.STALLED:
                # A stalled member would not see the tasks finish, so respond to all waiting calls now. When the clients
                # call again, they are sent to other members.
                self._waiters.release(before=loop.time())
            else:
                self._waiters.release(before=loop.time() - WAIT_SECONDS)

    # Queries

    async def _get(self, call: Call, request: pb.TaskGetRequest) -> None:
        if request.wait and request.with_key_holders:
            raise bad_request("with_key_holders cannot be combined with wait")
        await self._replica.linearizable()
        login = Login(self._auth, call)
        if not request.is_exact:
            # Look the id up in the user's queues. If the client has explicitly set `is_exact` to false, an id that
            # matches several tasks is an error.
            must_be_unique = request.HasField("is_exact")
            request.id = id_to_read(self._replica.store, login.identity(), request.id, must_be_unique)
        status = read_status(self._replica.store, request.id)
        if status is None:
            raise NO_TASK.fresh()
        self._check_readable(login.identity(), status)
        if status.state == pb.FAILED and (copy := read_copy(self._replica.store, request.id)) is not None:
            status.change.CopyFrom(copy)
        if request.with_key_holders and status.waits_for_key:
            table = self._replica.store.auth
            await add_key_holders(
                self._replica, self._tasks, call, status
            )  # they are in the same queue, which the caller may read
            check_unchanged(self._replica, table)

        if status.state in FINISHED_STATES or not request.wait:
            self.reply(call, pb.TaskGetResponse(status=status))
        elif self._waiters.count >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        else:
            self._waiters.add(request.id, call, login)

    def _check_readable(self, who: Identity, status: pb.TaskStatus) -> None:
        check(refuse_reading_task(self._replica.store.auth, who, status.task, self._replica.store))
        # A replaced task has no result that a client could miss.
        if status.is_pruned and not status.keeps_result and status.state == pb.DONE:
            raise PRUNED.fresh()

    async def _journal(self, call: Call, request: pb.TaskJournalRequest) -> None:
        await self._replica.linearizable()
        store = self._replica.store
        rows = TaskRows(store)
        request.id = id_to_read(store, self._auth.identify(call), request.id)
        journal = read_head(rows, request.id)
        if journal is None:
            self._check_task_visible(call, rows, request.id)  # its errors take precedence
            raise no_journal(rows, request.id).fresh()
        if store.auth.enabled:
            self._check_task_visible(call, rows, request.id)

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
        if delivery := Ledger.read(rows, request.id):
            describe_refusals(response, self._tasks.ledger, store.feature_level, delivery)
        self.reply(call, response)

    def _check_task_visible(self, call: Call, rows: TaskRows, task_id: str) -> None:
        """Raise KvError if the task does not exist, or if the caller may not read its queue."""
        queue = queue_of(rows, task_id)
        if queue is None:
            raise NO_TASK.fresh()
        check(refuse_reading_queue(self._replica.store.auth, self._auth.identify(call), queue))

    async def _list(self, call: Call, request: pb.TaskListRequest) -> None:
        self.reply(call, await self._lists.tasks(call, request))

    async def _names(self, call: Call, _: pb.TaskNamesRequest) -> None:
        self.reply(call, await self._lists.names(call))

    async def _schedules(self, call: Call, request: pb.TaskSchedulesRequest) -> None:
        await self._replica.linearizable()
        store = self._replica.store
        who = self._auth.identify(call)
        table = store.auth
        check(table.refuse_stale(who))
        schedules, more = await visible_schedules(store, who, request)
        check_unchanged(self._replica, table)

        offset_ms = read_offset(store) // MILLISECOND
        for schedule in schedules:
            if schedule.next_ms:
                schedule.next_ms -= offset_ms  # convert the log's time to the cluster time, which clients see
        self.reply(call, pb.TaskSchedulesResponse(schedules=schedules, more=more))

    async def _queues(self, call: Call, request: pb.TaskQueuesRequest) -> None:
        await self._replica.linearizable()
        table = self._replica.store.auth
        ledger = self._tasks.ledger
        if len(request.names) > QUEUES_MAX:
            raise bad_request(f"{len(request.names)} names of queues; at most {QUEUES_MAX} are allowed")
        who = self._auth.identify(call)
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
        key_concurrency=queue.row.key_concurrency,
        waiting=queue.waiting_count,
        delayed=queue.row.delayed,
        running=queue.running,
        dead=queue.row.dead,
        workers=queue.worker_count,
    )
