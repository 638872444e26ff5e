"""Runs one seed. The leader gets rounds of requests, the two followers catch up, and the three stores are compared."""

import asyncio
import gc
import time
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import structlog
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.common.idempotency import timed_key
from kvstore.common.rpcs import KEYED_METHODS
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.erasing import comparable_view
from raft.testing import loop as simulated
from tests.sim.member.machine import simulated_machine
from tests.sim.properties.apply.followers import Followers, hashes
from tests.sim.properties.apply.leader import Leader
from tests.sim.properties.apply.requests import QUEUES, Requests, weight

# These limits are in CPU time, and far above what a valid request needs, so that a slow machine causes no finding.
STEP_SECONDS_MAX = 2.0  # for one callback of the leader's loop; a longer stall would cost it the leadership
ENTRY_SECONDS_MAX = 30.0
STORES = ("empty", "values", "empty", "keys", "empty", "tasks")
STEPS = 250
FILLS_MAX = {"values": 5, "keys": 2}  # how often a seed may fill its store, by kind of store


class Finding(Exception):
    pass


class Run:
    """The run of one seed. It patches standard library modules, so it needs its own process."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.counts: Counter[str] = Counter()
        self.store = STORES[seed % len(STORES)]
        self._rng = rng = Random(seed)
        self._folder = folder
        self._leader = Leader(seed, folder)
        self._requests = Requests(rng)
        self._keys = Random(seed)
        self._open: list[asyncio.Task[None]] = []
        self._problems: list[str] = []
        self.step_seconds = 0.0  # the duration of the leader's longest callback
        self._is_timed = False
        self._time_steps()
        # Raise the limit on loop turns at one simulated time, because the erratic follower may yield after every row.
        # The CPU limit still catches a hang.
        simulated.TURNS_MAX = 10**8
        structlog.configure(processors=[self._logged], wrapper_class=structlog.BoundLogger)

    def _logged(self, _: object, level: str, event: dict) -> dict:
        if level in ("exception", "critical"):
            self._problems.append(f"the member logged {event['event']!r}\n{traceback.format_exc()}")
        raise structlog.DropEvent

    def _time_steps(self) -> None:
        run = asyncio.Handle._run

        def timed(handle: asyncio.Handle) -> None:
            began = time.thread_time()
            run(handle)
            if self._is_timed:
                self.step_seconds = max(self.step_seconds, time.thread_time() - began)

        asyncio.Handle._run = timed

    def play(self, steps: int) -> None:
        """Run `steps` rounds of requests. Raise Finding, or any exception that apply raised."""
        env = self._leader.env
        # An error stops the loop at once, since a member that has died would leave the test waiting.
        env.loop.set_exception_handler(self._on_error)
        with simulated_machine(env.loop, env.tcp, env.threads, env.options.seed):
            gc.enable()  # the limit on memory is one of the checks
            self._play(steps)

    def _on_error(self, loop: simulated.SimLoop, error: dict) -> None:
        loop.errors.append((loop.current, error))
        loop.stop()

    def _play(self, steps: int) -> None:
        rng = self._rng
        leader = self._leader
        self._run(leader.boot())
        self._run(self._prepare())
        followers = Followers(self._folder, leader.server.store, rng)
        methods = [_method(path) for path in leader.methods.paths() if not path.startswith("/grpc.")]
        # Each seed favours some methods, so that it explores their state more deeply.
        weights = [weight(method.input_type) * rng.choice([0.7, 1, 3]) for method in methods]
        for step in range(1, steps + 1):
            chosen = rng.choices(methods, weights, k=rng.choice([1, 1, 3, 12]))
            calls = [(method, self._make(method)) for method in chosen]
            if rng.random() < 0.4 and not chosen[0].server_streaming and chosen[0].name != "MemberAdd":
                with suppress(DecodeError):  # a variant of the request is nested too deeply for protobuf
                    calls += [(chosen[0], [request]) for request in self._requests.sweep(chosen[0].input_type)]
            self._run(self._send(calls, rng.choice([0.01, 0.01, 0.01, 0.3, 2])))
            if step % (10 if self.store == "empty" else 125) == 0 or step == steps:
                self._compare(followers)
            if step % 10 == 0:
                self._run(self._recover())
        if self.store == "values":
            self._run(self._ask_too_much())
            self._compare(followers)
        self.counts["entries"] = leader.server.store.applied_index

    def _run(self, work: object, *, is_leader: bool = True) -> None:
        """Run `work` on the loop, and raise a Finding for anything that went wrong meanwhile."""
        loop = self._leader.env.loop
        self._is_timed = is_leader
        try:
            loop.run_until_complete(work)
        finally:
            for _, error in loop.errors:
                raise Finding(f"{error.get('exception')!r}: {error['message']}") from error.get("exception")
        loop.every_task[:] = [task for task in loop.every_task if not task.done()]
        if self.step_seconds > STEP_SECONDS_MAX:
            raise Finding(f"one step held the leader's event loop for {self.step_seconds:.1f} s")
        if self._problems:
            raise Finding(self._problems[0])

    # -- requests ------------------------------------------------------------------------------------

    def _make(self, method: MethodDescriptor) -> list[Message]:
        requests = [
            self._requests.make(method.input_type) for _ in range(1 + method.client_streaming * self._rng.randrange(2))
        ]
        if method.name == "Work":
            requests[-1].worker = requests[0].worker
        elif method.name == "MemberAdd":
            requests[0].isLearner = True  # a voter that never starts would cost the cluster its quorum
        return requests

    async def _send(self, calls: list[tuple[MethodDescriptor, list[Message]]], seconds: float) -> None:
        """Start the calls together, so that they share log entries. Calls that outlast `seconds` keep running."""
        self._open = [task for task in self._open if not task.done()]
        self._open += [asyncio.create_task(self._call(method, requests)) for method, requests in calls]
        await asyncio.sleep(seconds)

    async def _call(self, method: MethodDescriptor, requests: list[Message]) -> None:
        path = f"/{method.containing_service.full_name}/{method.name}"
        encoded = [request.SerializeToString() for request in requests]
        answers = 0

        def take(response: bytes) -> None:
            nonlocal answers
            answers += 1
            if len(response) < 4 << 20:
                self._requests.answered(GetMessageClass(method.output_type).FromString(response))

        try:
            if method.server_streaming:
                await self._leader.stream(path, encoded, self._rng.choice([0.5, 5, 20]), take)
            else:
                key = self._key()
                take(await self._leader.call(path, encoded[0], 3, key))
                if key and path in KEYED_METHODS and self._keys.random() < 0.2:
                    await self._leader.call(path, encoded[0], 3, key)
        except KvError as error:
            if error == UNEXPECTED:
                self._problems.append(f"{path} answered {error.message!r}")
        self.counts[f"{method.name} {'accepted' if answers else 'refused'}"] += 1
        if answers:
            self._requests.accepted(requests[0])

    def _key(self) -> str:
        """Return an idempotency key for half of the calls, and "" for the rest."""
        server = self._leader.server
        if self._keys.random() < 0.5:
            return ""
        unique = str(self._keys.randrange(2000))  # a small range, so that some keys are reused for other requests
        return self._keys.choice([unique, timed_key(server.replica.log_time() // 10**6, unique)])

    async def _ask(self, method: str, request: Message) -> bytes:
        package = "kvstore.v1" if method.startswith("Tasks") else "etcdserverpb"
        return await self._leader.call(f"/{package}.{method}", request.SerializeToString())

    async def _prepare(self) -> None:
        """Prepare the store. Some seeds enable auth, and some empty stores stay at the lowest feature level."""
        rng = self._rng
        ask = self._ask
        # Add a learner that never starts. Its version stays unknown, so the feature level cannot be raised.
        if self.store == "empty" and rng.random() < 0.25:
            await ask("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=["http://old:1"], isLearner=True))
        await ask("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="root"))
        await ask("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        if rng.random() < 0.4:
            await ask("Auth/AuthEnable", pb.AuthEnableRequest())
        await self._recover()
        for number in range(12 if self.store == "tasks" else 0):
            tasks = [tasks_pb2.Task(queue="a", retries=1, keep_ms=5000) for _ in range(1000)]
            tasks[0].payload = bytes(1_000_000)
            await ask("Tasks/Submit", tasks_pb2.TaskSubmitRequest(tasks=tasks))
            task = tasks_pb2.Task(queue="b", payload=bytes(1_000_000))
            schedule = tasks_pb2.TaskSchedule(name=f"large {number}", cron="0 0 * * *", task=task)
            await ask("Tasks/SetSchedule", tasks_pb2.TaskSetScheduleRequest(schedule=schedule))
        await self._leader.server.store.flush()

    async def _refill(self) -> None:
        """Refill a large store that random deletes and revokes have emptied, so that later requests find data."""
        ask = self._ask
        if self.counts["fills"] == FILLS_MAX.get(self.store, 0):
            return
        # Refill only if the last two keys are gone. Two are checked because only every second key has a lease.
        last = b"k/%05d" % (19 if self.store == "values" else 23_999)
        left = await ask("KV/Range", pb.RangeRequest(key=last[:-1] + b"8", range_end=last + b"\0", count_only=True))
        if pb.RangeResponse.FromString(left).count:
            return
        self.counts["fills"] += 1
        for number in range(20 if self.store == "values" else 0):
            await ask("KV/Put", pb.PutRequest(key=b"k/%05d" % number, value=bytes(1_000_000), lease=number % 2))
        for at in range(0, 24_000 if self.store == "keys" else 0, 120):
            puts = [pb.PutRequest(key=b"k/%05d" % number, lease=number % 2) for number in range(at, at + 120)]
            await ask("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]))

    async def _recover(self) -> None:
        """Undo whatever would make the member reject all further requests. Sometimes restart it after a downtime."""
        leader = self._leader
        if self._rng.random() < 0.12:
            await self._quiet()
            await leader.restart(self._rng.choice([0, 61, 86_400, 8 * 86_400]))
        # Remove the users' quotas by a direct proposal. An RPC would need a login, which a rate limit could reject.
        for user in list(leader.server.store.quotas.users):
            await leader.server.replica.propose_one(
                Op.QUOTA, QuotaCommand(remove={"user": user}).SerializeToString(), "root"
            )
        if leader.server.auth.is_on:
            login = await self._ask("Auth/Authenticate", pb.AuthenticateRequest(name="root", password="root"))
            leader.token = pb.AuthenticateResponse.FromString(login).token
        for alarm in leader.server.alarms.active:
            disarm = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            await self._ask("Maintenance/Alarm", disarm)
        for lease in (1, 2, 3):
            with suppress(KvError):  # the lease already exists
                await self._ask("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=600))
        with suppress(KvError):  # a call still in flight may have revoked the lease or changed the auth state
            await self._refill()
        # Connect a worker periodically, so that tasks get attempts to which later requests can refer.
        work = tasks_pb2.TaskWorkRequest(worker=3, queues=QUEUES, capacity=self._rng.choice([0, 2, 10]))
        await self._send([(_method("/kvstore.v1.Tasks/Work"), [work])], 0.01)

    async def _ask_too_much(self) -> None:
        """Ask for responses that exceed the memory. Random requests rarely do so while the store is full."""
        for number in range(20):
            await self._call(_method("/etcdserverpb.KV/Put"), [pb.PutRequest(key=b"%d" % number, value=bytes(10**6))])
        txn = pb.TxnRequest(success=[{"request_range": {"key": b"\0", "range_end": b"\0"}}] * 128)
        submit = tasks_pb2.TaskSubmitRequest(tasks=[{"queue": "a"}], txn=txn)
        await self._call(_method("/etcdserverpb.KV/Txn"), [txn])
        await self._call(_method("/kvstore.v1.Tasks/Submit"), [submit])

    async def _quiet(self) -> None:
        for task in self._open:
            task.cancel()
        await asyncio.gather(*self._open, return_exceptions=True)
        await asyncio.sleep(0.01)

    # -- the verdict ---------------------------------------------------------------------------------

    def _compare(self, followers: Followers) -> None:
        found: dict[str, dict[str, object]] = {}

        async def catch_up() -> None:
            leader = self._leader
            first = followers.steady.store.applied_index + 1
            (await comparable_view(leader.server.store)).close()
            last = leader.server.store.applied_index
            found["the leader"] = await hashes(leader.server.store, leader.server.tasks.ledger)
            await followers.follow([leader.log.pop(index) for index in range(first, last + 1)])
            found["the steady follower"] = await followers.steady.summary()
            found["the erratic follower"] = await followers.erratic.summary()

        self._run(catch_up(), is_leader=False)
        steady = found.pop("the steady follower")
        for name, other in found.items():
            differing = [part for part in other if other[part] != steady[part]]
            if differing:
                raise Finding(f"{name} differs from the steady follower in {differing} at {steady['state']}")
        if followers.steady.seconds_max > ENTRY_SECONDS_MAX:
            raise Finding(f"an entry took {followers.steady.seconds_max:.0f} s")
        self.counts["comparisons"] += 1


def _method(path: str) -> MethodDescriptor:
    _, service, name = path.split("/")
    return pb.DESCRIPTOR.pool.FindServiceByName(service).methods_by_name[name]
