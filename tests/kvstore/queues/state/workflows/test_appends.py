"""A checkpoint commits a journal entry together with its writes, exactly once, and only for the current attempt."""

import pytest

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.keys_pb2 import KeysOp, KeysTxnRequest
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import DELAYED, FAILED, RUNNING, WAITING, Task
from kvstore.queues.state.tasks.commands import appends
from kvstore.queues.state.tasks.reads import read_status
from kvstore.queues.state.tasks.tables import journals
from tests.kvstore.queues.state.task_support import WORKER
from tests.kvstore.queues.state.workflows.support import NEVER_TRUE, Kind, increment, signal, then


def count(runs):
    return int(KeyValue.FromString(runs.store.get_latest(b"n") or b"").value or 0)


async def test_repeated_checkpoint_commits_its_writes_tasks_and_signals_once(runs):
    await runs.start()
    await runs.start("other")
    request = {"keys_txn": then(increment(), signal("other")), "entry": {"data": b"7"}}
    first = await runs.step("a", tasks=[Task(id="t", queue="q")], **request)
    again = await runs.step("a", tasks=[Task(id="u", queue="q")], **request)
    assert (first.completed, first.repeated, first.number, first.time_ms) == (True, False, 1, 100_000)
    assert (again.completed, again.repeated, again.number) == (True, True, 0)
    assert [(one.number, one.key, one.data) for one in runs.journal()] == [(1, "a", b"7")]
    assert (count(runs), runs.kinds("other")) == (1, [Kind.SIGNAL])
    assert (runs.state_of(), runs.state_of("t"), read_status(runs.store, "u")) == (RUNNING, RUNNING, None)


async def test_next_entry_of_a_key_must_name_the_last_one(runs):
    await runs.start()
    await runs.step("a", entry={"kind": Kind.RETRY})
    await runs.step("b")
    assert [(await runs.step("a", after=after)).number for after in (0, 2, 1, 1)] == [0, 0, 3, 0]


async def test_checkpoint_of_a_stale_attempt_changes_nothing(runs):
    await runs.start()
    await runs.start("other")
    stale = runs.held().number
    await runs.must(LeaseRevoke(ids=[WORKER]))
    await runs.work(2)
    await runs.wait(2)
    for token in (stale, runs.held("other").number):
        with pytest.raises(KvError, match="reassigned"):
            await runs.step("a", token=token, keys_txn=then(increment()))
    assert (runs.journal(), count(runs)) == ([], 0)
    assert (await runs.step("a")).number == 1


async def test_checkpoint_with_a_false_compare_runs_only_the_failure_branch(runs):
    await runs.start()
    txn = KeysTxnRequest(compare=NEVER_TRUE, success=[increment(b"other")], failure=[increment()])
    response = await runs.step("a", keys_txn=txn, tasks=[Task(id="t", queue="q")])
    assert (response.completed, response.number, count(runs)) == (False, 0, 1)
    assert (runs.journal(), read_status(runs.store, "t"), runs.store.get_latest(b"other")) == ([], None, None)
    assert (await runs.step("a")).number == 1


async def test_checkpoint_whose_txn_is_refused_leaves_no_entry(runs):
    await runs.start()
    with pytest.raises(KvError, match="lease not found"):
        await runs.step("a", keys_txn=then(increment(), KeysOp(request_put={"key": b"k", "lease": 99})))
    assert (runs.journal(), count(runs)) == ([], 0)


async def test_checkpoint_reports_follow_up_tasks_that_exist(runs):
    await runs.start()
    response = await runs.step("a", tasks=[Task(id="t", queue="q"), Task(id="r", queue="q")])
    assert response.duplicates == [1]
    assert not runs.status("t").task.HasField("parent")


async def test_plain_task_cannot_checkpoint(runs):
    await runs.submit(Task(id="r", queue="q"))
    with pytest.raises(KvError, match="not a workflow run"):
        await runs.step("a")
    assert runs.state_of() == RUNNING


async def test_checkpoint_restores_the_retries(runs):
    await runs.start(retries=1)
    for key in "abc":
        await runs.step(key)
        assert await runs.fail(runs.held()) == DELAYED
        await runs.wait(5)
    assert await runs.fail(runs.held()) == FAILED


async def test_checkpoint_ends_the_start_timeout(runs):
    await runs.start(start_timeout_ms=1000)
    await runs.step("a")
    await runs.fail(runs.held(), is_released=True, is_leaving=True)
    await runs.wait(2)
    assert runs.state_of() == WAITING


async def test_drop_deletes_entries_and_ignores_unknown_numbers(runs):
    await runs.start()
    size = runs.store.task_bytes
    await runs.step("a", entry={"data": bytes(9000)})
    await runs.step("a", after=1)
    await runs.send(signal(data=bytes(9000)))
    await runs.drop(1, 1, 0, 2**64 - 1)
    assert (await runs.step("a")).repeated, "the newest entry of the key is still there"
    await runs.drop(2, 3)
    assert (runs.journal(), runs.store.task_bytes, runs.row_kinds() & {b"j", b"m", b"p"}) == ([], size, set())
    assert (await runs.step("a")).number == 4, "numbers are not reused"


async def test_drop_stops_at_its_size_limit(runs, monkeypatch):
    monkeypatch.setattr(journals, "DROPPED_BYTES_MAX", 10_000)
    await runs.start()
    await runs.send(*[signal(data=bytes(6000))] * 3)
    await runs.drop(1, 2, 3)
    assert [one.number for one in runs.journal()] == [3]


@pytest.mark.parametrize(("name", "limit"), [("RECORDS_MAX", 2), ("RECORD_BYTES_MAX", 2500)])
async def test_full_journal_takes_only_signals_and_closing_entries(runs, monkeypatch, name, limit):
    monkeypatch.setattr(appends, name, limit)
    await runs.start()
    data = bytes(1000)
    for key in "ab":
        await runs.step(key, entry={"data": data})
    with pytest.raises(KvError, match="continue_as_new"):
        await runs.step("c", entry={"data": data}, keys_txn=then(increment()))
    assert count(runs) == 0
    assert (await runs.step("b", entry={"data": data})).repeated
    await runs.send(signal(data=data))
    await runs.step("c", entry={"kind": Kind.CANCELLING, "data": data})
    await runs.step("d", entry={"kind": Kind.CONTINUED, "data": data})
    with pytest.raises(KvError, match="continue_as_new"):
        await runs.step("e", entry={"kind": Kind.FAILED, "data": data})
    await runs.drop(1, 2, 4)
    assert (await runs.step("f", entry={"data": data})).completed
