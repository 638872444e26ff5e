"""A snapshot file keeps the state of tasks, and etcd's own tools can still restore the rest of the file."""

import subprocess
from pathlib import Path

import pytest

from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskState, TaskSubmitRequest, TaskWorkRequest
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.mvcc import schema as rows
from tests.kvstore.operations.backup.bbolt.files import decode, encode
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder
from tests.kvstore.operations.backup.programs import ETCDCTL_34, ETCDUTL
from tests.kvstore.store.state.support import State

TASKS = b"kvstoreTasks"


async def state_with_tasks(path: Path) -> State:
    state = State(path)
    await state.put(b"k")
    await state.apply(pb.LeaseGrantRequest(ID=5, TTL=60))
    await state.apply(TaskCommand(work=TaskWorkRequest(worker=5, queues=["q"], capacity=1)))
    tasks = [Task(id=f"t{number}", queue="q", payload=b"x" * 9000 * number) for number in range(3)]
    await state.apply(TaskCommand(submit=TaskSubmitRequest(tasks=tasks)))
    return state


async def test_a_restore_keeps_the_feature_level(tmp_path: Path) -> None:
    state = await state_with_tasks(tmp_path / "s")
    await state.apply(FeatureLevel(level=rows.levels.ISOLATION))
    await state.put(b"large", bytes(5000))
    await save(state.store, tmp_path / "file")
    load_into_folder(tmp_path / "file", tmp_path / "again")
    again = State(tmp_path / "again")
    assert (again.store.format, again.store.feature_level) == (rows.FORMAT_FEATURE_LEVEL, rows.levels.ISOLATION)
    state.close()
    again.close()


async def test_tasks_resume_after_a_restore(tmp_path: Path) -> None:
    state = await state_with_tasks(tmp_path / "s")
    await save(state.store, tmp_path / "file")
    load_into_folder(tmp_path / "file", tmp_path / "again")
    again = State(tmp_path / "again")
    assert again.store.format == rows.FORMAT_TASKS
    assert list_tasks(again.store, "", 9) == list_tasks(state.store, "", 9)
    assert again.store.size_bytes() >= 27_000
    token = next(iter(again.applier.queues.ledger.running))
    (done,) = await again.apply(TaskCommand(complete=TaskCompleteRequest(id="t0", token=token)))
    assert isinstance(done, AppliedResult)
    states = [task.state for task in list_tasks(again.store, "", 9)]
    assert states == [TaskState.DONE, TaskState.RUNNING, TaskState.WAITING]
    state.close()
    again.close()


@pytest.mark.slow
async def test_etcds_tools_can_restore_a_file_with_tasks(tmp_path: Path) -> None:
    state = await state_with_tasks(tmp_path / "s")
    await save(state.store, tmp_path / "file")
    state.close()
    tools = [ETCDUTL, *([ETCDCTL_34] if ETCDCTL_34.exists() else [])]
    for tool in tools:
        folder = tmp_path / tool.name
        command = [str(tool), "snapshot", "restore", str(tmp_path / "file"), f"--data-dir={folder}"]
        done = subprocess.run(command, capture_output=True, text=True, env={"ETCDCTL_API": "3"}, check=False)
        assert done.returncode == 0, done.stderr
        assert (folder / "member/snap/db").exists()


async def test_invalid_task_rows_are_rejected(tmp_path: Path) -> None:
    state = await state_with_tasks(tmp_path / "s")
    await save(state.store, tmp_path / "file")
    state.close()
    buckets = decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)
    buckets[TASKS][b"hnobody"] = b""
    (tmp_path / "bad").write_bytes(encode(buckets))
    with pytest.raises(BboltError, match="the rows of tasks are invalid"):
        load_into_folder(tmp_path / "bad", tmp_path / "loaded")
