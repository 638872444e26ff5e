"""Raft snapshots, snapshot files and the corruption check include journals and suspensions."""

from kvstore.operations.consistency.task_hashes import hash_tasks
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.tasks_pb2 import RUNNING, TaskCommand, TaskCompleteResponse
from kvstore.queues.state.tasks.reads import read_status
from kvstore.store.state.mvcc import schema
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder
from tests.kvstore.queues.state.workflows.support import Kind, assert_counters_match, journal_of, run, signal, then
from tests.kvstore.store.data.snapshot_support import Side, transfer
from tests.kvstore.store.state.support import State, state_hash


async def task_hash(store):
    view = store.view()
    try:
        return await hash_tasks(view)
    finally:
        view.close()


async def test_follower_forgets_its_cached_journal_when_it_installs_a_snapshot(runs, tmp_path):
    leader = Side(tmp_path / "leader")
    follower = Side(tmp_path / "follower")
    await runs.start()
    await follower.state.feed(runs.log)
    await runs.step("a", entry={"data": bytes(9000)})
    await runs.suspend()
    await leader.state.feed(runs.log)
    await transfer(leader, follower)
    await runs.send(signal())
    for side in (leader, follower):
        await side.state.feed(runs.log[-1:])
    assert journal_of(follower.store, "r") == runs.journal()
    assert state_hash(follower.store) == state_hash(leader.store)
    await leader.close()
    await follower.close()


async def test_runs_continue_after_a_restore_from_a_snapshot_file(runs, tmp_path):
    await runs.start()
    await runs.step("a", entry={"data": bytes(9000)})
    await runs.child(run("c"))
    await runs.suspend()
    await runs.start_with(run("gone", "idle"), then(signal("gone")))
    await runs.cancel("gone")
    await runs.cancel("gone", dismiss=True)  # this leaves entries that a timer has yet to delete
    await save(runs.store, tmp_path / "file")
    load_into_folder(tmp_path / "file", tmp_path / "restored")
    restored = State(tmp_path / "restored")
    restored.time, store = runs.state.time, restored.store
    assert (store.format, store.task_bytes) == (schema.FORMATS[-1], runs.store.task_bytes)
    assert await task_hash(store) == await task_hash(runs.store)
    await restored.apply(
        TaskCommand(complete={"id": "c", "token": runs.held("c").number}), KeysOp(request_txn=then(signal()))
    )
    assert read_status(store, "r").state == RUNNING
    assert [one.kind for one in journal_of(store, "r")] == [Kind.STEP, Kind.CHILD, Kind.CHILD_END, Kind.SIGNAL]
    [again] = await restored.apply(runs.checkpoint("a", token=restored.applier.queues.ledger.find("r").number))
    assert TaskCompleteResponse.FromString(again.body).repeated
    assert_counters_match(store)
    restored.close()


async def test_task_hash_detects_a_corrupt_journal(runs):
    await runs.start()
    await runs.step("a")
    healthy = await task_hash(runs.store)
    for prefix in (b"qj", b"qk", b"qm"):
        [(row, value)] = runs.store.scan(prefix, schema.after(prefix)).rest()
        for written in (value + b"\0", value):
            batch = runs.store.engine.batch()
            batch.put(row, written)
            runs.store.write(batch)
            assert (await task_hash(runs.store) == healthy) == (written == value)
