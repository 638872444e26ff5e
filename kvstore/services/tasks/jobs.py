"""Built-in jobs: each member is a worker for the cluster's own queues.

    kvstore/member/ID   for this member only. `hash` returns its HashKV; root can submit or schedule it
    kvstore/backup      for members with --backup-dir. `backup` writes a complete backup there and to --backup-url

Jobs are ordinary tasks, so they are retried when a member dies, can be scheduled, and are listed like other tasks. A
member registers as a worker only while a job is waiting for it. Only root may use these queues.
"""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any, Final, final

import structlog

from kvstore.auth.table import MEMBER
from kvstore.backup.complete.codec import BackupError
from kvstore.common.reserved import BACKUP_QUEUE, MEMBER_QUEUE, WORKER_LEASE
from kvstore.errors import KvError
from kvstore.mvcc.schema import LEVEL_DELIVERY
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.rpc_pb2 import HashKVRequest, HashKVResponse, LeaseGrantRequest
from kvstore.server.audit.record import recording
from kvstore.server.requests.proposal import Answer
from kvstore.server.server import KvServer
from kvstore.services.tasks.backup_job import BackupJob
from kvstore.state.command import Op
from kvstore.state.queue_commands import TaskEvents
from kvstore.state.tasks.reads import read_task
from kvstore.state.tasks.rows import TaskRows

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.5
IDLE_SECONDS: Final = 5.0  # how long a member without a job stays registered as a worker
TTL_SECONDS: Final = 10  # the TTL of the lease with which a member registers as a worker
YIELD_SECONDS: Final = 2.0  # how long a member whose backup may fail waits for another member to take the job


@final
class MemberJobs:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._queues = [f"{MEMBER_QUEUE}{server.member_id:x}"]
        if server.config.backup_dir:
            self._queues.append(BACKUP_QUEUE)
        self._worker_id = 0  # the id of the lease with which this member has last registered as a worker
        self._takes_jobs = False
        self._last_backup_failed = False
        self._assigned: asyncio.Queue[pb.Delivery] = asyncio.Queue()
        server.tasks.on_events.append(self._on_events)

    def _on_events(self, events: TaskEvents) -> None:
        if self._takes_jobs:
            for delivery in events.assigned:
                if delivery.holder == self._worker_id:
                    self._assigned.put_nowait(delivery)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            backup_may_fail = self._backup_may_fail()
            if backup_may_fail and BACKUP_QUEUE in self._queues_with_jobs():
                await asyncio.sleep(YIELD_SECONDS)
            if waiting := self._queues_with_jobs():
                try:
                    # A member whose backup may fail joins the backup queue only for a job that nobody else took.
                    await self._work(waiting if backup_may_fail else self._queues)
                except KvError as error:
                    log.warning("could not start a built-in job yet", reason=error.message)
                    await asyncio.sleep(IDLE_SECONDS)

    def _backup_may_fail(self) -> bool:
        if BACKUP_QUEUE not in self._queues:
            return False
        return self._last_backup_failed or bool(self._server.shipper.folder_problem)

    def _queues_with_jobs(self) -> list[str]:
        """Return those of this member's queues in which a job is waiting."""
        queues = self._server.tasks.ledger.queues  # read each time, since a snapshot replaces this dict
        return [name for name in self._queues if name in queues and queues[name].row.waiting]

    # The member acts as an ordinary worker

    async def _propose(self, op: Op, raw: bytes, request_id: str = "") -> None:
        """Propose a request as the member, which has the permissions of root. Raises KvError."""
        await self._server.propose_one(op, raw, MEMBER.user, MEMBER.revision, request_id)

    async def _propose_command(self, **command: Any) -> None:
        await self._propose(Op.TASK, pb.TaskCommand(**command).SerializeToString())

    async def _work(self, queues: list[str]) -> None:
        """Register as a worker, and run jobs until none has come for IDLE_SECONDS. Raises KvError."""
        lease = secrets.randbits(62) + 1
        self._worker_id = lease
        self._takes_jobs = True
        self._assigned = asyncio.Queue()
        # From LEVEL_DELIVERY on, a worker's lease is granted even if the store is full.
        request_id = WORKER_LEASE if self._server.store.feature_level >= LEVEL_DELIVERY else ""
        grant = LeaseGrantRequest(ID=lease, TTL=TTL_SECONDS)
        await self._propose(Op.LEASE_GRANT, grant.SerializeToString(), request_id)

        renewing = asyncio.create_task(self._keep(lease))
        try:
            await self._propose_command(work=pb.TaskWorkRequest(worker=lease, queues=queues, capacity=1))
            with suppress(TimeoutError):
                while self._takes_jobs and not renewing.done():
                    async with asyncio.timeout(IDLE_SECONDS):
                        delivery = await self._assigned.get()
                    await self._run_job(delivery)
        finally:
            self._takes_jobs = False
            renewing.cancel()
        await self._propose(Op.LEASE_REVOKE, LeaseRevoke(ids=[lease]).SerializeToString())

    async def _keep(self, lease: int) -> None:
        """Renew the lease until it has expired or was revoked."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(TTL_SECONDS / 3)
            answer: asyncio.Future[list[int] | KvError] = loop.create_future()
            self._server.leases.keep_alive([lease], Answer(answer))
            ttls = await answer
            if isinstance(ttls, KvError):
                continue
            if ttls[0] == 0:  # the lease is gone
                return

    async def _run_job(self, delivery: pb.Delivery) -> None:
        """Run a job, and report its result or its error."""
        task_id = delivery.item
        task = read_task(TaskRows(self._server.store), task_id)
        log.info("running a built-in job", task=task.id, job=task.name)
        attempt: dict[str, Any] = {"id": task.id, "token": delivery.number}
        functions: dict[str, Callable[..., Awaitable[Any]]] = {
            "hash": self._hash,
            "backup": BackupJob(self._server, task.id, delivery.attempt).run,
        }
        function = functions.get(task.name)
        if function is None:
            await self._propose_command(
                fail=pb.TaskFailRequest(**attempt, error=f"unknown built-in job {task.name!r}", is_final=True)
            )
            return

        is_backup = task.name == "backup"
        try:
            args, kwargs = json.loads(task.payload or b"[[], {}]")
            audit = recording("BackupJob", request={"id": task.id}) if is_backup else nullcontext()
            with audit:
                result = await function(*args, **kwargs)
        except Exception as error:  # every failure becomes the task's error
            text = _error_text(error)
            log.warning("built-in job failed", task=task.id, job=task.name, reason=text)
            if is_backup:  # stop taking jobs, so that the retry goes to another member
                await self._propose_command(work=pb.TaskWorkRequest(worker=self._worker_id, capacity=0))
                self._last_backup_failed = True
                self._takes_jobs = False
            await self._propose_command(fail=pb.TaskFailRequest(**attempt, error=text))
        else:
            if is_backup:
                self._last_backup_failed = False
            raw = json.dumps({"member": self._server.config.name, **result}).encode()
            await self._propose_command(complete=pb.TaskCompleteRequest(**attempt, result=raw))

    # Jobs

    async def _hash(self, revision: int = 0) -> dict[str, Any]:
        encoded = await self._server.corruption.answer(HashKVRequest(revision=revision).SerializeToString())
        result = HashKVResponse.FromString(encoded)
        return {"hash": result.hash, "revision": result.hash_revision, "compact_revision": result.compact_revision}


def _error_text(error: Exception) -> str:
    if isinstance(error, KvError):
        return error.message
    return str(error) if isinstance(error, BackupError) else repr(error)
