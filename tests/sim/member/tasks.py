"""Simulated clients that submit tasks, and workers that start and die. The workers also consume keys or topics.

The checks:
- Each task completes once: exactly one attempt is told that it completed the task, and its result is the task's result.
- No attempt is assigned to two workers.
- After the faults stop, all tasks complete, and all changes are consumed, each once and in order within its key.
- A schedule continues even if its next time was set in the past.
- Pruning the history removes no change that the consumers still need.
- A task that misses its deadline gets exactly one failure handler.
"""

import asyncio
import sys
from dataclasses import dataclass, field
from typing import Final, final

from kvstore.common.topics import topic_key
from kvstore.errors import LEASE_EXISTS, KvError
from kvstore.mvcc.store import MvccStore
from kvstore.pb import history_pb2, quota_pb2, rpc_pb2
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.server.requests.proposal import Proposal
from kvstore.services.topics.window import queue_length
from kvstore.state.command import Op
from kvstore.state.tasks.commands.attempts import STALE_ATTEMPT
from kvstore.state.tasks.options import KEEP_MS
from kvstore.state.tasks.reads import read_status
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.schedules import NO_SCHEDULE, read_schedule
from raft.testing.loop import MILLISECOND, SECOND
from tests.sim.member.clients import BACKOFF_SECONDS, Client
from tests.sim.member.clocks import WALL
from tests.sim.member.leases import keep_alive
from tests.sim.member.member import Member
from tests.sim.member.records import LeaseLog
from tests.sim.member.task_keys import Customers
from tests.sim.member.world import World

WORKERS: Final = 3
TTL: Final = 2
RETRIES: Final = 10_000  # so high that faults never cause a task to be dead-lettered
_SUBSCRIBE: Final = "/kvstore.v1.Tasks/SetSubscription"
_QUEUES: Final = ("a", "b", "kvstore/subscription/all")
_SUBMIT: Final = "/kvstore.v1.Tasks/Submit"
_COMPLETE: Final = "/kvstore.v1.Tasks/Complete"
_SET_SCHEDULE: Final = "/kvstore.v1.Tasks/SetSchedule"
_DELETE_SCHEDULE: Final = "/kvstore.v1.Tasks/DeleteSchedule"
_ACK: Final = "/kvstore.v1.Tasks/CompleteMany"
_FAIL: Final = "/kvstore.v1.Tasks/Fail"
_BUDGET: Final = "/kvstore.v1.History/Budget"
_PATTERN: Final = "*.orders"
_CONSUMED: Final = [topic_key(topic, key) for topic in ("eu.orders", "us.orders") for key in (b"a", b"b")]
_IGNORED: Final = [topic_key("eu.prices", b"a")]


@dataclass(slots=True)
class TaskLog:
    is_submitted: bool = False  # whether the submission was acknowledged
    was_reported: bool = False  # a worker has tried to complete it
    completed: list[int] = field(default_factory=list)  # tokens of the attempts whose completion was accepted as new


@final
class Crew:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.options.stream("tasks")
        # If True, consumers never acknowledge through CompleteMany, where the order of acks cannot be checked.
        self._in_order = world.options.stream("acks").chance(0.5)
        self._logs: dict[str, TaskLog] = {}
        self._holders: dict[int, int] = {}  # fencing token: the worker that was assigned the attempt
        self._doomed: list[str] = []  # tasks that will miss their deadline, since no worker serves their queue
        self._handlers: dict[str, str] = {}  # ID of a dead-lettered task: ID of its failure handler
        self._is_over = False
        self._tasks_are_done = self._schedule_is_over = False
        self._read: dict[tuple[int, int], tuple[bytes, list[int]]] = {}  # offset: (key, tokens that completed it)
        self._handed: set[tuple[int, int]] = set()  # offsets of the changes delivered to consumers
        self._newest = 0  # all changes up to this revision must be consumed
        self._customers = Customers(world, self._ask, pb.Task(queue="a", retries=RETRIES, backoff_ms=50))

    def start(self) -> "list[asyncio.Future[None]]":
        works = [
            self._subscribe(),
            self._submit(),
            self._schedule(),
            *[self._work(number) for number in range(WORKERS)],
        ]
        works += [self._publish(number) for number in range(2) if self._world.options.topics]
        if self._world.options.all_features:
            works.append(self._customers.submit())
        return [asyncio.ensure_future(work) for work in works]

    def is_done(self) -> bool:
        """Return whether all work is finished, according to a running member. Once it is, the workers stop."""
        stores = [member.server.store for member in self._world.members if member.server is not None]
        submitted = [id_ for id_, log in self._logs.items() if log.is_submitted]
        done = bool(stores) and all(self._has_ended(stores[0], id_) for id_ in submitted)
        done = done and self._is_read() and all(id_ in self._handlers for id_ in self._doomed)
        done = done and self._customers.is_done(stores[0])
        self._tasks_are_done = self._tasks_are_done or (done and len(submitted) == len(self._logs))
        done = done and self._schedule_is_over
        self._is_over = self._is_over or (done and len(submitted) == len(self._logs))
        return self._is_over

    def _has_ended(self, store: MvccStore, id_: str) -> bool:
        """Return whether the task has completed, even if its result has expired since.

        Fewer than three voters cannot outvote a wrong clock. Cluster time may then jump, and expire completed tasks.
        """
        status = read_status(store, id_)
        if status is None:
            has_jumped = store.last_entry_time > WALL + KEEP_MS * MILLISECOND
            return self._logs[id_].was_reported and has_jumped and self._world.outvoted_until < sys.maxsize
        return status.state == pb.DONE

    def _is_read(self) -> bool:
        """Return whether all changes have been consumed, according to a running member."""
        for member in self._world.members:
            if member.server is not None:
                ledger = member.server.tasks.ledger
                newest = member.server.store.current_revision
                if self._world.options.topics:
                    rows = filter(None, map(member.server.store.get_latest, _CONSUMED))
                    newest = max([KeyValue.FromString(row).mod_revision for row in rows], default=0)
                source = ledger.subscriptions.get(_QUEUES[-1])
                self._newest = newest
                return source is not None and source.place.revision >= newest and not queue_length(ledger, _QUEUES[-1])
        return False

    def check_read(self, events: "dict[int, list[Event]]") -> None:
        """Check that each change was consumed once and in order. `events` holds all committed events, by revision."""
        wanted = {(revision, sub) for revision, made in events.items() for sub in range(len(made))}
        if self._world.options.topics:
            wanted = {(revision, sub) for revision, sub in wanted if events[revision][sub].kv.key in _CONSUMED}
        wanted = {place for place in wanted if place[0] <= self._newest}
        handed = {place for place in self._handed if place[0] <= self._newest}
        if handed != wanted:
            self._world.complain(f"readers lack {sorted(wanted - handed)}, and have {sorted(handed - wanted)} too many")
        by_key: dict[bytes, list[tuple[int, tuple[int, int]]]] = {}
        for place, (key, tokens) in self._read.items():
            if len(tokens) > 1:
                self._world.complain(f"the change {place} was read by the attempts {tokens}")
            by_key.setdefault(key, []).append((tokens[0], place))
        for key, found in by_key.items():
            places = [place for _, place in sorted(found)]
            if places != sorted(places):
                self._world.complain(f"changes of {key!r} were read in the order {places}")

    def check(self, member: Member) -> None:
        assert member.server is not None
        self._customers.check(member.server.store)
        for id_, log in self._logs.items():
            status = read_status(member.server.store, id_)
            if not self._has_ended(member.server.store, id_):
                self._world.complain(f"task {id_} is {status} at {member.name}")
            elif len(log.completed) > 1:
                self._world.complain(f"task {id_} was completed by the attempts {log.completed}")
            elif log.completed and status is not None and status.result != str(log.completed[0]).encode():
                self._world.complain(f"task {id_} has the result {status.result!r}, not that of {log.completed}")

    async def _subscribe(self) -> None:
        subscription = pb.Subscription(name="all", key=b"\0", range_end=b"\0", retries=RETRIES, backoff_ms=50)
        if self._world.options.topics:
            subscription = pb.Subscription(name="all", pattern=_PATTERN, retries=RETRIES, backoff_ms=50)
        while not await self._ask(_SUBSCRIBE, pb.TaskSetSubscriptionRequest(subscription=subscription, keep=True)):
            await asyncio.sleep(BACKOFF_SECONDS)
        # Enable pruning only after subscribing, because a new subscription would miss changes that are already pruned.
        nothing = history_pb2.HistoryBudgetRequest(budget=history_pb2.HistoryBudget(bytes=0))
        while self._world.options.all_features and not await self._ask(_BUDGET, nothing):
            await asyncio.sleep(BACKOFF_SECONDS)
        if self._world.options.topics and self._world.options.all_features:
            prefixes = [{"prefix": {"prefix": prefix}} for prefix in (b"kvstore/topics/", b"kvstore/tasks/")]
            for quota in ({"topic": {"topic": "eu.prices", "max_messages": 3}}, *prefixes):
                await self._ask("/kvstore.v1.Quotas/Set", quota_pb2.SetQuotaRequest(**quota))

    async def _publish(self, number: int) -> None:
        world = self._world
        rng = self._world.options.stream(f"publisher {number}")
        client = Client(world, 300 + number)
        while not world.stopping:
            request = rpc_pb2.PutRequest(key=rng.choice([*_CONSUMED, *_IGNORED]), value=client.value())
            await client.finish(client.ask("publish", rng.choice(world.members), request), "Put", rpc_pb2.PutResponse)
            await asyncio.sleep(rng.exponential(SECOND // 5) / SECOND)

    async def _submit(self) -> None:
        world = self._world
        rng = self._rng
        while not world.stopping:
            id_ = f"t{len(self._logs)}"
            log = self._logs[id_] = TaskLog()
            task = pb.Task(id=id_, queue=rng.choice(["a", "b"]), priority=rng.below(3), retries=RETRIES, backoff_ms=50)
            task.delay_ms = rng.choice([0, 0, 0, 300])
            task.run_timeout_ms = rng.choice([0, 500])
            request = pb.TaskSubmitRequest(tasks=[task])
            if world.options.all_features and len(self._logs) % 8 == 0:
                self._doomed.append(f"{id_}/doomed")
                handler = pb.Task(queue="a", retries=RETRIES, backoff_ms=50)
                request.tasks.add(id=self._doomed[-1], queue="idle", deadline_ms=300, on_failure=handler)
            while await self._ask(_SUBMIT, request) is None:
                await asyncio.sleep(BACKOFF_SECONDS)
            log.is_submitted = True
            await asyncio.sleep(rng.exponential(SECOND // 10) / SECOND)

    async def _schedule(self) -> None:
        world = self._world
        rng = self._world.options.stream("schedule")
        schedule = pb.TaskSchedule(name="beat", every_ms=1000, task=pb.Task(queue="idle"))
        while not world.stopping:
            await self._ask(_SET_SCHEDULE, pb.TaskSetScheduleRequest(schedule=schedule))
            await asyncio.sleep(rng.exponential(2 * SECOND) / SECOND)
        # Wait for all tasks before setting a schedule in the past. Such a schedule makes the leader rescan all later
        # timers, which would hide the loss of a task's timer.
        while not self._tasks_are_done:
            await asyncio.sleep(0.1)
        # Imitate a member of an earlier release. It computes a schedule's next time from its own wall clock, which may
        # be far behind.
        schedule.name = "late"
        schedule.next_ms = 1000
        command = pb.TaskCommand(set_schedule={"schedule": schedule}).SerializeToString()
        while (late := self._stored("late")) is None or not late.last_id:
            for member in world.members:
                if late is None and member.leads and member.server is not None and member.process is not None:
                    member.process.call_soon(member.server.propose, [Proposal(Op.TASK, command, lambda _: None)])
            await asyncio.sleep(0.5)
        for name in ("beat", "late"):
            while await self._ask(_DELETE_SCHEDULE, pb.TaskDeleteScheduleRequest(name=name)) is None:
                await asyncio.sleep(BACKOFF_SECONDS)
        self._schedule_is_over = True

    def _stored(self, name: str) -> pb.TaskSchedule | None:
        """Return the schedule as stored on the member with the highest applied index."""
        stores = [member.server.store for member in self._world.members if member.server is not None]
        newest = max(stores, key=lambda store: store.applied_index, default=None)
        return None if newest is None else read_schedule(TaskRows(newest), name)

    async def _ask(self, method: str, request: object) -> bytes | None:
        """Call a random member with a random timeout. Return None for an unknown outcome, and b"" for a rejection."""
        link = self._rng.choice(self._world.members).link
        if link is None:
            return None
        try:
            return await link.call(method, request.SerializeToString(), self._rng.choice([0.3, 1.0, 3.0]))  # type: ignore[attr-defined]
        except KvError as error:
            return b"" if error in (STALE_ATTEMPT, LEASE_EXISTS, NO_SCHEDULE) else None

    # Workers

    async def _work(self, number: int) -> None:
        count = 0
        while not self._is_over:
            count += 1
            lease = 100_000 * (number + 1) + count
            grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=TTL)
            if await self._ask("/etcdserverpb.Lease/LeaseGrant", grant) is not None:
                await self._live(lease)
            await asyncio.sleep(BACKOFF_SECONDS)

    async def _live(self, lease: int) -> None:
        """Run one worker until it dies or its lease expires."""
        world = self._world
        rng = self._rng
        log = LeaseLog(lease, TTL, world.loop.now / SECOND)
        dies = world.loop.now + int(rng.between(1, 8) * SECOND)
        running: list[asyncio.Future[None]] = []
        while not self._is_over and (world.calm or world.loop.now < dies):
            member = rng.choice(world.members)
            if member.link is not None:
                stream = member.link.open(
                    "/kvstore.v1.Tasks/Work", {}, lambda messages: running.extend(self._take(lease, messages))
                )
                hello = pb.TaskWorkRequest(worker=lease, queues=_QUEUES, capacity=rng.between(1, 3))
                hello.reports_starts = lease % 2 == 1
                stream.write(hello.SerializeToString())
                until = world.loop.now + int(rng.between(1, 4) * SECOND)
                while world.loop.now < until and not stream.ended.done() and not self._is_over:
                    if await keep_alive(world, log, rng.choice(world.members)) == 0:
                        break
                    if hello.reports_starts and not stream.ended.done():
                        tokens = [token for token, holder in self._holders.items() if holder == lease]
                        stream.write(pb.TaskWorkRequest(starting=tokens[-3:], is_beat=True).SerializeToString())
                    await asyncio.sleep(TTL / 5)
                stream.cancel()
                if log.alive and log.alive[-1][2] == 0:
                    break
            await asyncio.sleep(BACKOFF_SECONDS)
        for attempt in running:
            if rng.chance(0.5):  # the attempts that are not cancelled finish late, and must be rejected
                attempt.cancel()

    def _take(self, lease: int, messages: list[bytes]) -> "list[asyncio.Future[None]]":
        found = []
        for message in messages:
            for attempt in pb.TaskWorkResponse.FromString(message).attempts:
                if attempt.HasField("change"):
                    self._handed.add(_place(attempt))
                failed = attempt.task.failure.id
                first = self._handlers.setdefault(failed, attempt.task.id) if failed else attempt.task.id
                # A second handler is allowed if a wrong clock could move cluster time. The dead-lettered task may then
                # have expired, and a resent submission may have created it again.
                if first != attempt.task.id and self._world.outvoted_until == sys.maxsize:
                    self._world.complain(f"task {failed} has the failure handlers {first} and {attempt.task.id}")
                holder = self._holders.get(attempt.token)
                if holder is None:
                    self._holders[attempt.token] = lease
                    self._customers.note(attempt)
                    found.append(asyncio.ensure_future(self._do(attempt)))
                elif holder != lease:
                    self._world.complain(f"attempt {attempt.token} was handed to {holder} and to {lease}")
        return found

    async def _do(self, attempt: pb.TaskAttempt) -> None:
        rng = self._rng
        await asyncio.sleep(rng.exponential(SECOND // 10) / SECOND)
        id_ = attempt.task.id
        token = attempt.token
        if rng.chance(0.1):
            given_up = pb.TaskFailRequest(id=id_, token=token, is_released=rng.chance(0.5))
            while await self._ask(_FAIL, given_up) is None:
                await asyncio.sleep(BACKOFF_SECONDS)
            return
        if attempt.HasField("change") and not self._in_order and rng.chance(0.3):
            ack = pb.TaskCompleteManyRequest(attempts=[{"id": id_, "token": token}], is_ack=True)
            while not _is_acknowledged(await self._ask(_ACK, ack)):
                await asyncio.sleep(BACKOFF_SECONDS)
            return
        request = pb.TaskCompleteRequest(id=id_, token=token, result=str(token).encode())
        if id_ in self._logs:
            self._logs[id_].was_reported = True
        while (data := await self._ask(_COMPLETE, request)) is None:
            await asyncio.sleep(BACKOFF_SECONDS)
        response = pb.TaskCompleteResponse.FromString(data)
        if attempt.HasField("change") and response.completed:
            # Count repeats too: if the first response is lost, only the retry shows the completion.
            self._read.setdefault(_place(attempt), (attempt.change.event.kv.key, []))[1].append(token)
            if self._world.options.topics:
                self._world.mark("message_consumed")
        elif response.completed and not response.repeated and id_ in self._logs:
            self._logs[id_].completed.append(token)


def _is_acknowledged(answer: bytes | None) -> bool:
    """Return whether every attempt in the response was acknowledged or is stale.

    Until all members support the ack fast path, each attempt can fail separately.
    """
    ends = pb.TaskCompleteManyResponse.FromString(answer or b"").attempts
    return answer is not None and all(one.code in (0, STALE_ATTEMPT.code) for one in ends)


def _place(attempt: pb.TaskAttempt) -> tuple[int, int]:
    return attempt.change.event.kv.mod_revision, attempt.change.sub
