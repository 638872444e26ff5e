"""Workers, which run attempts with the real engine, and are killed and stalled while the faults last.

Unlike a real worker, these never stop an attempt that they have lost. Only the cluster keeps it from writing.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from kvstore.client.errors import ClientError, StaleAttempt
from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks import App
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.change import Attempt
from raft.testing.loop import SECOND, Process
from tests.sim.member.front import SimStream
from tests.sim.member.leases import keep_alive
from tests.sim.member.records import LeaseLog
from tests.sim.workflows.checks import Records
from tests.sim.workflows.connection import BACKOFF_SECONDS, Connection, persistently

TTL: Final = 2
CAPACITY: Final = 30
POLL_SECONDS: Final = 0.02


@final
class Worker:
    def __init__(self, records: Records, app: App, number: int) -> None:
        self._records = records
        self._world = records.world
        self._app = app
        self._name = f"w{number}"
        self._rng = self._world.options.stream(f"workflow worker {number}")
        self._connection: Any = Connection(records, self._rng)
        self._lease = 100_000 * (number + 1)
        self._stream: SimStream | None = None
        self._running: dict[int, str] = {}  # by fencing token: the task's id

    async def run(self) -> None:
        world = self._world
        rng = self._world.options.stream(f"faults of {self._name}")
        process = self._start()
        while True:
            await asyncio.sleep(rng.exponential(4 * SECOND) / SECOND)
            if world.calm:
                return
            fault = rng.choice(["worker_killed", "worker_stalled"])
            world.injected[fault] += 1
            world.note(fault, f"with {len(self._running)} attempts", member=self._name)
            if fault == "worker_stalled":
                await self._stall(process, rng.choice([0.2, 5.0, 5.0]))
                continue
            process.kill()
            if self._stream is not None and rng.chance(0.5):  # otherwise its machine is gone, and resets nothing
                self._stream.cancel()
            await asyncio.sleep(rng.random())
            process = self._start()

    def _start(self) -> Process:
        process = Process(self._world.loop, self._name, self._rng.below(1000 * SECOND))
        self._running = {}
        process.spawn(self._work(process))
        return process

    async def _stall(self, process: Process, seconds: float) -> None:
        """Pause the process for `seconds`, or until one of its runs has just been assigned to another worker."""
        process.pause()
        for _ in range(int(seconds / POLL_SECONDS)):
            await asyncio.sleep(POLL_SECONDS)
            if any(self._records.is_replaced(id_, token) for token, id_ in self._running.items()):
                break
        process.resume()

    async def _work(self, process: Process) -> None:
        while True:
            self._lease += 1
            with suppress(ClientError):
                await self._connection.grant(self._lease, TTL)
                await self._hold(process, LeaseLog(self._lease, TTL, 0.0))
            await asyncio.sleep(BACKOFF_SECONDS)

    async def _hold(self, process: Process, lease: LeaseLog) -> None:
        """Take attempts until the lease has expired."""
        world = self._world
        rng = self._rng
        hello = pb.TaskWorkRequest(worker=lease.id, capacity=CAPACITY).SerializeToString()
        stream = None
        while True:
            member = rng.choice(world.members)
            if (stream is None or stream.ended.done()) and member.link is not None:
                receive = partial(process.call_soon, self._take, process)
                stream = self._stream = member.link.open("/kvstore.v1.Tasks/Work", {}, receive)  # type: ignore[arg-type]
                stream.write(hello)
            if await keep_alive(world, lease, member) == 0:
                break
            await asyncio.sleep(TTL / 5)
        if stream is not None:
            stream.cancel()

    def _take(self, process: Process, messages: list[bytes]) -> None:
        for message in messages:
            for assigned in pb.TaskWorkResponse.FromString(message).attempts:
                if self._records.assigned(self._name, assigned):
                    process.spawn(self._attempt(assigned))

    async def _attempt(self, assigned: pb.TaskAttempt) -> None:
        task = assigned.task
        token = assigned.token
        self._running[token] = task.id
        attempt = Attempt(task.id, assigned.number, lambda _: None, token=token, app=self._connection)
        outcome = await Call(self._app, self._app.functions[task.name], attempt, task.payload, ()).run_async()
        self._records.attempt_ended(self._name, assigned, outcome)
        with suppress(StaleAttempt):
            await persistently(partial(self._connection.report, task.id, token, outcome))
        del self._running[token]
