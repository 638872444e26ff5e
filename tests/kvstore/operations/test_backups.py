"""Complete backups of a running member, through kvctl and the built-in job. kvctl runs in this process."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient, errors
from kvstore.common import headroom, levels
from kvstore.errors import KvError
from kvstore.kvctl.main import build
from kvstore.operations.backup.complete import codec
from kvstore.operations.backup.complete.archive import Archive
from kvstore.operations.recovery import backups
from kvstore.operations.scheduled_jobs.backup_job import BackupJob
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.pb.tasks_pb2 import Task
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, open_read_only
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until

Kvctl = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LiveMember]:
    monkeypatch.chdir(tmp_path)
    Path("key").write_text(os.urandom(32).hex())
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        monkeypatch.setenv("KVCTL_ENDPOINTS", live.running[0].url)
        await client.put("large", os.urandom(100_000))
        await client.put("password", "first secret")
        await client.compact((await client.put("password", "second secret")).header.revision)
        yield live.running[0]


@pytest.fixture
def kvctl(capfd: pytest.CaptureFixture[str]) -> Kvctl:
    async def run(*arguments: str) -> tuple[int, str, str]:
        capfd.readouterr()
        code = await asyncio.to_thread(build().main, list(arguments), prog_name="kvctl", standalone_mode=False)
        sys.stdout.flush()
        out, err = capfd.readouterr()
        return int(code or 0), "".join(line for line in out.splitlines(True) if " [info " not in line), err

    return run


def rows_of(engine: Engine) -> list[tuple[bytes, bytes]]:
    kinds = (schema.AUTH, schema.CLUSTER, schema.EVENT, schema.LATEST, schema.RECORD, schema.TASK, schema.VERSION)
    return [row for kind in kinds for row in engine.scan(kind, schema.after(kind)).rest()]


def frozen_copies(member: LiveMember) -> list[Path]:
    return list(member.config.data_dir.glob("snapshot-*"))


async def test_backup_contains_every_row_of_the_store(member: LiveMember, kvctl: Kvctl) -> None:
    code, out, err = await kvctl("backup", "create", "a.db", "--key-file=key", "-w", "json")
    assert (code, err) == (0, "")
    made = json.loads(out)
    assert (made["revision"], made["cluster_id"], made["encrypted"]) == (4, member.server.replica.cluster_id, True)
    assert made["size"] == Path("a.db").stat().st_size
    assert b"secret" not in Path("a.db").read_bytes()
    with Path("a.db").open("rb") as file:
        Archive(file, "a.db", codec.read_keys(Path("key"))).unpack(Path("store"))
    with closing(open_read_only(Path("store"))) as engine:
        assert rows_of(engine) == rows_of(member.server.store.engine)
    await until(lambda: not frozen_copies(member))

    assert json.loads((await kvctl("backup", "verify", "a.db", "--key-file=key", "--deep", "-w", "json"))[1]) == made
    assert json.loads((await kvctl("backup", "list", "-w", "json"))[1]) == [made]
    assert json.loads((await kvctl("snapshot", "status", "a.db", "-w", "json"))[1])["revision"] == 4
    assert await kvctl("backup", "verify", "a.db") == (
        1,
        "",
        "Error: a.db is encrypted; give its key with --key-file\n",
    )
    os.truncate("a.db", made["size"] - 1)
    for command in (("backup", "verify", "a.db", "--key-file=key"), ("snapshot", "status", "a.db")):
        code, _, err = await kvctl(*command)
        assert (code, err.startswith("Error: a.db is truncated")) == (1, True)


async def test_backup_refuses_to_overwrite_the_key_file_or_a_special_file(member: LiveMember, kvctl: Kvctl) -> None:
    key = Path("key").read_bytes()
    code, _, err = await kvctl("backup", "create", "./key", "--key-file=key")
    assert (code, "is the key file" in err, Path("key").read_bytes()) == (2, True, key)
    os.mkfifo("pipe")
    Path("stdout").symlink_to("/proc/self/fd/1")
    for command in (("backup", "create"), ("snapshot", "save")):
        for target in ("pipe", "stdout"):
            code, _, err = await kvctl(*command, target)
            assert (code, "give the name of a regular file" in err) == (2, True), err
    assert Path("pipe").is_fifo()


async def test_backup_list_reports_a_folder_without_backups(tmp_path: Path, kvctl: Kvctl) -> None:
    assert await kvctl("backup", "list", str(tmp_path)) == (0, "", f"{tmp_path} has no backup files\n")
    (tmp_path / "log").mkdir()
    assert "reads its shipped log" in (await kvctl("backup", "list", str(tmp_path)))[2]


async def test_deep_verification_detects_that_the_source_store_was_corrupt(member: LiveMember, kvctl: Kvctl) -> None:
    await member.server.store.flush()
    (blob,) = member.server.store.engine.path.glob("*.blob")
    with blob.open("r+b") as file:
        file.seek(50_000)
        file.write(b"rotten")
    assert (await kvctl("backup", "create", "a.db"))[0] == 0
    code, _, err = await kvctl("backup", "verify", "--deep", "a.db")
    assert (code, "the store in a.db was corrupt when it was backed up" in err) == (1, True), err


async def test_failed_backup_does_not_overwrite_the_existing_file(
    member: LiveMember, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreadable(*_: object) -> bytes:
        raise OSError(5, "Input/output error")

    Path("a.db").write_bytes(b"good")
    monkeypatch.setattr(backups._FrozenCopy, "_read", unreadable)
    code, _, err = await kvctl("backup", "create", "a.db")
    assert (code, "of the store: Input/output error" in err) == (1, True), err
    assert [(path.name, path.read_bytes()) for path in Path().glob("a.db*")] == [("a.db", b"good")]
    assert frozen_copies(member) == []


@pytest.mark.parametrize("cause", ["not enough disk space", "nothing was read"])
async def test_frozen_copy_of_a_stalled_backup_is_released(
    member: LiveMember, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(backups, "CHECK_SECONDS", 0.01)
    async with Client(member.url) as client:
        await client.put("more than the part that is read ahead", os.urandom(1_400_000))
    stream = member.server.backups.stream
    async with aclosing(stream()) as first, aclosing(stream()) as second:
        await anext(first), await anext(second)
        with pytest.raises(KvError, match="already taking 2 backups"):
            await anext(stream())
        assert len(frozen_copies(member)) == 2
        with monkeypatch.context() as patch:
            if "disk" in cause:
                patch.setattr(headroom, "free_disk_bytes", lambda _: 1 << 20)
            else:
                patch.setattr(backups, "STALL_SECONDS", 0)
            await until(lambda: not member.server.backups._running)
        assert frozen_copies(member) == []
        assert [remaining async for _, remaining in stream()][-1] == 0
        with pytest.raises(KvError, match=f"abandoned.*{cause}"):
            _ = [part async for part in first]


async def test_backup_without_a_quorum_fails_unless_a_stale_one_is_asked_for(
    tmp_path: Path, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    def download_blocking(method: str) -> None:
        with SyncClient(url) as client:
            next(getattr(client, method)())

    monkeypatch.setattr("kvstore.store.replica.CONFIRM_SECONDS", 0.05)
    async with Live(tmp_path, 2) as live:
        await live.members["m2"].stop()
        url = live.members["m1"].url
        for command in (("backup", "create"), ("snapshot", "save")):
            file = tmp_path / f"{command[0]}.db"
            code, _, err = await kvctl(*command, str(file), "--endpoints", url)
            assert (code, "--stale" in err, list(tmp_path.glob(f"{file.name}*"))) == (3, True, [])
            code, _, _ = await kvctl(*command, str(file), "--endpoints", url, "--stale")
            assert (code, file.exists()) == (0, True)
        async with Client(url) as client:
            for method in ("backup", "snapshot"):
                with pytest.raises(errors.NoMajority, match="stale=True"):
                    await anext(getattr(client, method)())
                with pytest.raises(errors.NoMajority):
                    await asyncio.to_thread(download_blocking, method)
                assert [part async for part in getattr(client, method)(stale=True)]


async def test_backup_job_without_a_quorum_fails_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "backups"
    async with Live(tmp_path, 2, backup_dir=folder) as live:
        job = BackupJob(
            live.members["m1"].server.replica, live.members["m1"].server.backups, live.members["m1"].server.shipper
        )
        await job.run(keep=1)
        good = sorted(folder.glob("*.db"))
        monkeypatch.setattr("kvstore.store.replica.CONFIRM_SECONDS", 0.05)
        await live.members["m2"].stop()
        with pytest.raises(codec.BackupError, match="majority"):
            await job.run(keep=1)
        assert sorted(folder.glob("*.db")) == good != []


async def test_a_scheduled_backup_runs_while_the_store_is_full(tmp_path: Path) -> None:
    async with Live(tmp_path, 1, backup_dir=tmp_path / "backups") as live, Client(live.running[0].url) as client:
        server = live.running[0].server
        await until(lambda: server.store.feature_level >= levels.DELIVERY)
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=AlarmType.NOSPACE)
        await client.tasks.set_schedule("often", Task(queue="kvstore/backup", name="backup"), every=1)
        await server.replica.propose_one(Op.ALARM, alarm.SerializeToString())
        await until(lambda: any((tmp_path / "backups").glob("kvstore-*.db")))


@pytest.mark.parametrize("turns", range(4))
async def test_backup_is_cancelled_even_if_its_quorum_read_has_just_completed(
    member: LiveMember, monkeypatch: pytest.MonkeyPatch, turns: int
) -> None:
    """A lost cancellation keeps the log shipper running, so that the member never stops."""

    async def linearizable() -> None:
        loop.call_soon(cancel_after, turns)
        await asyncio.sleep(0)

    def cancel_after(turns: int) -> None:
        if turns:
            loop.call_soon(cancel_after, turns - 1)
        else:
            task.cancel()

    async def back_up() -> None:
        async with member.server.backups.frozen_copy():
            pass

    monkeypatch.setattr(member.server.replica, "linearizable", linearizable)
    loop = asyncio.get_running_loop()
    task = asyncio.create_task(back_up())
    await asyncio.wait([task])
    assert task.cancelled()
