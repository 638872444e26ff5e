"""Built-in jobs: each member is a worker for the cluster's own queues.

    kvstore/member/ID   for this member only. `hash` returns its HashKV; root can submit or schedule it
    kvstore/backup      for members with --backup-dir. `backup` writes a complete backup there and to --backup-url

Jobs are ordinary tasks, so they are retried when a member dies, can be scheduled, and are listed like other tasks. A
member registers as a worker only while a job is waiting for it. Only root may use these queues.
"""

import asyncio
import json
import secrets
from typing import Any, Final, NamedTuple, final

import structlog

from kvstore.audit_log.record import recording
from kvstore.auth.table import MEMBER
from kvstore.common.reserved import BACKUP_QUEUE, MEMBER_QUEUE, WORKER_LEASE
from kvstore.errors import KvError
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.consistency.corruption import CorruptionMonitor
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.operations.scheduled_jobs.backup_job import BackupJob
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.rpc_pb2 import HashKVRequest, HashKVResponse, LeaseGrantRequest
from kvstore.queues.state.tasks.reads import read_task
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import TaskEvents, Tasks
from kvstore.store.leases.leases import Leases
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Answer
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.5
IDLE_SECONDS: Final = 5.0  # how long a member without a job stays registered as a worker
TTL_SECONDS: Final = 10  # the TTL of the lease with which a member registers as a worker
YIELD_SECONDS: Final = 2.0  # how long a member whose backup may fail waits for another member to take the job

_NO_ARGUMENTS: Final = b"[[], {}]"  # a payload is [args, kwargs] in JSON


class _Job(NamedTuple):
    task: pb.Task
    token: int  # the fencing token of this attempt
    attempt: int  # the number of this attempt, from 1


@final
class MemberJobs:
    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        leases: Leases,
        corruption: CorruptionMonitor,
        backups: Backups,
        shipper: LogShipper,
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._leases = leases
        self._corruption = corruption
        self._backups = backups
        self._shipper = shipper
        self._queues = [f"{MEMBER_QUEUE}{replica.member_id:x}"]
        if replica.config.backup_dir:
            self._queues.append(BACKUP_QUEUE)
        self._worker_id = 0  # the id of the lease with which this member has last registered as a worker
        self._takes_jobs = False
        self._last_backup_failed = False
        self._assigned: asyncio.Queue[pb.Delivery] = asyncio.Queue()
        tasks.on_events.append(self._on_events)

    def _on_events(self, events: TaskEvents) -> None:
        if self._takes_jobs:
            for delivery in events.assigned:
                if delivery.holder == self._worker_id:
                    self._assigned.put_nowait(delivery)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(seconds_to_beat(POLL_SECONDS))
            queues = await self._queues_to_join()
            if not queues:
                continue
            try:
                await self._work(queues)
            except KvError as error:
                log.warning("could not start a built-in job yet", reason=error.message)
                await asyncio.sleep(IDLE_SECONDS)

    async def _queues_to_join(self) -> list[str]:
        """Return the queues for which to register as a worker. There are none while no job is waiting."""
        if not self._backup_may_fail():
            return self._queues if self._queues_with_jobs() else []
        # Join the backup queue only for a job that no other member takes.
        if BACKUP_QUEUE in self._queues_with_jobs():
            await asyncio.sleep(YIELD_SECONDS)
        return self._queues_with_jobs()

    def _backup_may_fail(self) -> bool:
        if BACKUP_QUEUE not in self._queues:
            return False
        return self._last_backup_failed or bool(self._shipper.folder_problem)

    def _queues_with_jobs(self) -> list[str]:
        """Return those of this member's queues in which a job is waiting."""
        queues = self._tasks.ledger.queues  # read each time, since a snapshot replaces this dict
        return [name for name in self._queues if name in queues and queues[name].row.waiting]

    # The member acts as an ordinary worker

    async def _propose(self, op: Op, raw: bytes, request_id: str = "") -> None:
        """Propose a request as the member, which has the permissions of root. Raises KvError."""
        await self._replica.propose_one(op, raw, MEMBER.user, MEMBER.revision, request_id)

    async def _propose_command(self, **command: Any) -> None:
        await self._propose(Op.TASK, pb.TaskCommand(**command).SerializeToString())

    async def _work(self, queues: list[str]) -> None:
        """Register as a worker, and run jobs until none has come for IDLE_SECONDS. Raises KvError."""
        lease = secrets.randbits(62) + 1
        self._worker_id = lease
        self._takes_jobs = True
        self._assigned = asyncio.Queue()
        await self._grant_lease(lease)

        renewing = asyncio.create_task(self._keep(lease))
        try:
            await self._propose_command(work=pb.TaskWorkRequest(worker=lease, queues=queues, capacity=1))
            await self._run_until_idle(renewing)
        finally:
            self._takes_jobs = False
            renewing.cancel()
        await self._propose(Op.LEASE_REVOKE, LeaseRevoke(ids=[lease]).SerializeToString())

    async def _grant_lease(self, lease: int) -> None:
        grant = LeaseGrantRequest(ID=lease, TTL=TTL_SECONDS)
        await self._propose(Op.LEASE_GRANT, grant.SerializeToString(), WORKER_LEASE)  # also if the store is full

    async def _keep(self, lease: int) -> None:
        """Renew the lease until it has expired or was revoked."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(TTL_SECONDS / 3)
            answer: asyncio.Future[list[int] | KvError] = loop.create_future()
            self._leases.keep_alive([lease], Answer(answer))
            ttls = await answer
            if isinstance(ttls, KvError):
                continue
            if ttls[0] == 0:  # the lease is gone
                return

    async def _run_until_idle(self, renewing: asyncio.Task[None]) -> None:
        """Run the assigned jobs. Stop early if a backup has failed, or if `renewing` has found the lease gone."""
        while self._takes_jobs and not renewing.done():
            try:
                async with asyncio.timeout(IDLE_SECONDS):
                    delivery = await self._assigned.get()
            except TimeoutError:
                return
            await self._run_job(delivery)

    async def _stop_taking_jobs(self) -> None:
        await self._propose_command(work=pb.TaskWorkRequest(worker=self._worker_id, capacity=0))
        self._takes_jobs = False

    async def _complete(self, job: _Job, result: dict[str, Any]) -> None:
        raw = json.dumps({"member": self._replica.config.name, **result}).encode()
        await self._propose_command(complete=pb.TaskCompleteRequest(id=job.task.id, token=job.token, result=raw))

    async def _fail(self, job: _Job, reason: str, *, is_final: bool = False) -> None:
        request = pb.TaskFailRequest(id=job.task.id, token=job.token, error=reason, is_final=is_final)
        await self._propose_command(fail=request)

    # Jobs. Any exception becomes the task's error.

    async def _run_job(self, delivery: pb.Delivery) -> None:
        task_id = delivery.task_id
        task = read_task(TaskRows(self._replica.store), task_id)
        job = _Job(task, token=delivery.number, attempt=delivery.attempt)
        log.info("running a built-in job", task=task.id, job=task.name)
        if task.name == "backup":
            await self._run_backup(job)
        elif task.name == "hash":
            await self._run_hash(job)
        else:
            await self._fail(job, f"unknown built-in job {task.name!r}", is_final=True)

    async def _run_backup(self, job: _Job) -> None:
        try:
            args, kwargs = json.loads(job.task.payload or _NO_ARGUMENTS)
            with recording("BackupJob", request={"id": job.task.id}):  # in the audit log
                result = await BackupJob(self._replica, self._backups, self._shipper, job.task.id, job.attempt).run(
                    *args, **kwargs
                )
        except Exception as error:
            _log_failure(job, error)
            await self._stop_taking_jobs()  # so that the retry goes to another member
            self._last_backup_failed = True
            await self._fail(job, _error_text(error))
        else:
            self._last_backup_failed = False
            await self._complete(job, result)

    async def _run_hash(self, job: _Job) -> None:
        try:
            args, kwargs = json.loads(job.task.payload or _NO_ARGUMENTS)
            result = await self._hash(*args, **kwargs)
        except Exception as error:
            _log_failure(job, error)
            await self._fail(job, _error_text(error))
        else:
            await self._complete(job, result)

    async def _hash(self, revision: int = 0) -> dict[str, Any]:
        """Hash this member's keys, in the same way as for a peer that checks for corruption."""
        encoded = await self._corruption.answer(HashKVRequest(revision=revision).SerializeToString())
        result = HashKVResponse.FromString(encoded)
        return {"hash": result.hash, "revision": result.hash_revision, "compact_revision": result.compact_revision}


def _log_failure(job: _Job, error: Exception) -> None:
    log.warning("built-in job failed", task=job.task.id, job=job.task.name, reason=_error_text(error))


def _error_text(error: Exception) -> str:
    if isinstance(error, KvError):
        return error.message
    return str(error) if isinstance(error, BackupError) else repr(error)
