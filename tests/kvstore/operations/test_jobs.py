"""Tests how a member runs built-in jobs, including failures outside the job's own code."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.errors import TIMEOUT, KvError
from kvstore.operations.consistency import task_hashes
from kvstore.operations.consistency.task_hashes import TaskHashes
from kvstore.operations.scheduled_jobs import backup_job
from kvstore.operations.scheduled_jobs import worker as jobs
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.store.live import Live
from tests.kvstore.store.services.member import RunningMember


@pytest.mark.plain_only("it replaces a method of a compiled class")
async def test_lease_renewal_that_completes_after_its_job_raises_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The callback runs in the loop that renews the leases of all clients, so it must not raise."""
    monkeypatch.setattr(jobs, "TTL_SECONDS", 0.01)
    asked: list[Any] = []
    async with RunningMember(tmp_path / "state") as member:
        member.server.leases.keep_alive = lambda _, done: asked.append(done)  # type: ignore[method-assign]
        keeping = asyncio.create_task(
            jobs.MemberJobs(
                member.server.replica,
                member.server.tasks,
                member.server.leases,
                member.server.corruption,
                member.server.backups,
                member.server.shipper,
            )._keep(7)
        )  # type: ignore[arg-type]
        while not asked:
            await asyncio.sleep(0.001)
        keeping.cancel()
        await asyncio.wait([keeping])
        asked[0]([10])


async def test_newer_task_hash_request_cancels_the_older_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = asyncio.Event()

    async def slow(*_: object) -> int:
        await go_on.wait()
        return 7

    monkeypatch.setattr(task_hashes, "hash_tasks", slow)
    async with RunningMember(tmp_path / "state") as member:
        hashes = TaskHashes(member.server.replica, SimpleNamespace(methods={}), SimpleNamespace(may_be_corrupt=False))  # type: ignore[arg-type]
        hashes.marked(1)
        waiting = asyncio.create_task(hashes.own(1))
        await asyncio.sleep(0)
        hashes.marked(2)
        for old in (waiting, hashes.own(1)):
            with pytest.raises(KvError, match=TIMEOUT.message):
                await old
        go_on.set()
        assert await hashes.own(2) == 7


async def test_member_runs_jobs_after_installing_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "POLL_SECONDS", 0.01)
    async with RunningMember(tmp_path / "state") as member, Client(member.url, timeout=20) as client:
        await client.get("started")
        member.server.tasks.ledger.load()  # as installing a snapshot does
        await client.tasks.submit(
            [Task(id="1", name="none", queue=f"{jobs.MEMBER_QUEUE}{member.server.replica.member_id:x}")]
        )
        assert (await client.tasks.get("1", wait=True)).error == "unknown built-in job 'none'"


async def test_the_hash_job_returns_the_hash_of_its_member(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=20) as client:
        await client.put("key", "value")
        await client.tasks.submit([Task(id="1", name="hash", queue=f"{jobs.MEMBER_QUEUE}{live.running[0].id:x}")])
        result = json.loads((await client.tasks.get("1", wait=True)).result)
        assert (result["member"], result["hash"]) == ("m1", (await client.hash_kv()).hash)


@pytest.mark.slow
async def test_failed_trial_restore_names_the_backup_file(tmp_path: Path) -> None:
    file = tmp_path / "backup.part"
    file.write_bytes(bytes(4096 + 32))
    with pytest.raises(RuntimeError, match=r"cannot be restored: kvstore: .*backup.part"):
        await backup_job._try_restore(file, None, tmp_path)
    assert list(tmp_path.iterdir()) == [file]
