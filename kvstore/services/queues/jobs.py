"""Built-in jobs: each member is a worker for the cluster's own queues.

    kvstore/member/ID   for this member only. `hash` returns its HashKV; root can submit or schedule it
    kvstore/backup      `backup` writes a snapshot file to --backup-dir and --backup-url, on a member with --backup-dir

Jobs are ordinary tasks, so they are retried when a member dies, can be scheduled, and are listed like other tasks. A
member registers as a worker only while a job is waiting for it. Only root may use these queues.
"""

import asyncio
import json
import os
import secrets
import sys
import tempfile
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.auth.table import MEMBER
from kvstore.backup import bucket
from kvstore.backup.save import blobs
from kvstore.common.reserved import BACKUP_QUEUE, MEMBER_QUEUE
from kvstore.errors import KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.rpc_pb2 import HashKVRequest, HashKVResponse, LeaseGrantRequest
from kvstore.server.background import Background
from kvstore.server.fsync import sync_directory
from kvstore.server.requests.proposal import Answer
from kvstore.server.server import KvServer
from kvstore.state.command import Op
from kvstore.state.queues.reads import read_raw_task
from kvstore.state.queues.tasks import TaskEvents

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.5
IDLE_SECONDS: Final = 5.0  # until it is no worker any more
TTL_SECONDS: Final = 10
BACKUPS_KEPT: Final = 7
BACKUP_NAME: Final = "kvstore-{}-{}.db"  # time, revision


@final
class MemberJobs:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._folder = server.config.backup_dir
        self._queues = [f"{MEMBER_QUEUE}{server.member_id:x}", *([BACKUP_QUEUE] if self._folder else [])]
        self._functions: dict[str, Callable[..., Awaitable[Any]]] = {"hash": self._hash, "backup": self._backup}
        self._lease = 0
        self._handed: asyncio.Queue[pb.Delivery] = asyncio.Queue()
        self._background = Background()
        server.tasks.on_events.append(self._on_events)

    def start(self) -> None:
        self._background.start(self._run())

    async def stop(self) -> None:
        await self._background.stop()

    def _on_events(self, events: TaskEvents) -> None:
        if self._lease:
            for delivery in events.assigned:
                if delivery.holder == self._lease:
                    self._handed.put_nowait(delivery)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            queues = self._server.tasks.ledger.queues  # another one after each snapshot
            if any(name in queues and queues[name].row.waiting for name in self._queues):
                try:
                    await self._work()
                except KvError as error:
                    log.warning("could not start a built-in job yet", reason=error.message)
                    await asyncio.sleep(IDLE_SECONDS)

    # A worker, as others are

    async def _propose(self, op: Op, raw: bytes) -> None:
        """Members may do what root may. Raises KvError."""
        await self._server.propose_one(op, raw, MEMBER.user, MEMBER.revision)

    async def _task(self, **command: Any) -> None:
        await self._propose(Op.TASK, pb.TaskCommand(**command).SerializeToString())

    async def _work(self) -> None:
        lease = self._lease = secrets.randbits(62) + 1
        self._handed = asyncio.Queue()
        await self._propose(Op.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=TTL_SECONDS).SerializeToString())
        keeping = asyncio.create_task(self._keep(lease))
        try:
            await self._task(work=pb.TaskWorkRequest(worker=lease, queues=self._queues, capacity=1))
            with suppress(TimeoutError):
                while not keeping.done():
                    await self._do(await asyncio.wait_for(self._handed.get(), IDLE_SECONDS))
        finally:
            self._lease = 0
            keeping.cancel()
        await self._propose(Op.LEASE_REVOKE, LeaseRevoke(ids=[lease]).SerializeToString())

    async def _keep(self, lease: int) -> None:
        """Until it has ended."""
        loop = asyncio.get_running_loop()
        ttl = TTL_SECONDS
        while ttl:
            await asyncio.sleep(TTL_SECONDS / 3)
            answer: asyncio.Future[list[int] | KvError] = loop.create_future()
            self._server.leases.keep_alive([lease], Answer(answer))
            renewed = await answer
            ttl = TTL_SECONDS if isinstance(renewed, KvError) else renewed[0]

    async def _do(self, delivery: pb.Delivery) -> None:
        task = pb.Task.FromString(read_raw_task(self._server.store, delivery.item))
        log.info("running a built-in job", task=task.id, job=task.name)
        end: dict[str, Any] = {"id": task.id, "token": delivery.number}
        function = self._functions.get(task.name)
        if function is None:
            await self._task(fail=pb.TaskFailRequest(**end, error=f"unknown built-in job {task.name!r}", is_final=True))
            return
        try:
            args, kwargs = json.loads(task.payload or b"[[], {}]")
            result = await function(*args, **kwargs)
        except Exception as error:  # top of the task: whatever it raises is told
            text = error.message if isinstance(error, KvError) else repr(error)
            log.warning("built-in job failed", task=task.id, job=task.name, reason=text)
            await self._task(fail=pb.TaskFailRequest(**end, error=text))
        else:
            raw = json.dumps({"member": self._server.config.name, **result}).encode()
            await self._task(complete=pb.TaskCompleteRequest(**end, result=raw))

    # Jobs

    async def _hash(self, revision: int = 0) -> dict[str, Any]:
        answer = await self._server.corruption.answer(HashKVRequest(revision=revision).SerializeToString())
        found = HashKVResponse.FromString(answer)
        return {"hash": found.hash, "revision": found.hash_revision, "compact_revision": found.compact_revision}

    async def _backup(self, keep: int = BACKUPS_KEPT, try_restore: bool = False) -> dict[str, Any]:
        """keep: how many backups are left, this one included; 0: all. try_restore: it counts once it was restored."""
        if keep < 0:
            raise ValueError(f"keep must be a number of backups, or 0 for all, not {keep}")
        assert self._folder is not None, "only members with a folder take this"
        at = time.strftime("%Y-%m-%dT%H-%M-%SZ", time.gmtime(self._server.agreed_time() / 1e9))
        path = self._folder / BACKUP_NAME.format(at, self._server.store.current_revision)
        part = path.with_suffix(".part")
        async with self._server.snapshot_files.file() as spooled:
            await asyncio.to_thread(self._folder.mkdir, parents=True, exist_ok=True)
            try:
                with part.open("wb") as file:
                    async for blob, _ in blobs(spooled):
                        await asyncio.to_thread(file.write, blob)
                    file.flush()
                    await asyncio.to_thread(os.fsync, file.fileno())
                if try_restore:
                    await _try_restore(part)
                part.replace(path)
            finally:
                part.unlink(missing_ok=True)
            await asyncio.to_thread(sync_directory, self._folder)
        if keep:
            # A backup that a wrong clock has dated in the future must not push the real ones out.
            for old in sorted(one for one in self._folder.glob(BACKUP_NAME.format("*", "*")) if one <= path)[:-keep]:
                old.unlink()
        made = {"file": str(path), "bytes": path.stat().st_size}
        if url := self._server.config.backup_url:
            await asyncio.to_thread(bucket.upload, path, url)
            if keep:
                await asyncio.to_thread(bucket.prune, url, BACKUP_NAME.format("*", "*"), keep, path.name)
            made["url"] = f"{url}/{path.name}"
        return made


async def _try_restore(file: Path) -> None:
    """With the command that an operator would use, so it takes no time of this process. Raises RuntimeError."""
    folder = tempfile.TemporaryDirectory(prefix="restore-", dir=file.parent)
    command = ("-P", "-m", "kvstore", "restore", f"--from={file}", f"--data-dir={folder.name}/data")
    process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=DEVNULL, stderr=PIPE)
    try:
        _, errors = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await asyncio.to_thread(folder.cleanup)
    if process.returncode:
        raise RuntimeError(f"the backup cannot be restored: {errors.decode(errors='replace').strip()}")
