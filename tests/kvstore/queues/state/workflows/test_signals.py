"""A signal is an operation of a transaction: it arrives if and only if the rest of its branch is written."""

import pytest

from kvstore.common.transactions import TASKS_MAX
from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import KeysOp, KeysTxnRequest, KeysTxnResponse
from kvstore.pb.tasks_pb2 import DONE, FAILED, RUNNING, Task, TaskCommand
from kvstore.queues.state.tasks.commands import signals
from kvstore.queues.state.tasks.reads import read_status
from kvstore.store.state.receipts import OPAQUE
from tests.kvstore.queues.state.task_support import feed_of_two
from tests.kvstore.queues.state.workflows.support import NEVER_TRUE, Kind, increment, run, signal, then


def names(runs, id_="r"):
    return [one.name for one in runs.journal(id_)]


async def test_only_the_signals_on_the_chosen_path_arrive_and_in_order(runs):
    await runs.start()
    inner = KeysTxnRequest(compare=NEVER_TRUE, success=[signal("missing")], failure=[signal(name="b")])
    outer = KeysTxnRequest(
        success=[signal(name="a"), KeysOp(request_txn=inner), signal(name="c")], failure=[signal(name="never")]
    )
    response = KeysTxnResponse.FromString(await runs.must(KeysOp(request_txn=outer)))
    assert names(runs) == ["a", "b", "c"]
    assert response.responses[0].HasField("response_signal")
    assert runs.store.current_revision == 1, "a signal creates no revision"


@pytest.mark.parametrize(
    ("id_", "error"),
    [
        ("missing", "no such task"),
        ("", "no such task"),
        ("plain", "not a workflow run"),
        ("done", "has finished"),
        ("cancelled", "has finished"),
    ],
)
async def test_signal_that_cannot_arrive_refuses_its_whole_txn(runs, id_, error):
    await runs.submit(run(), run("done"), run("cancelled", "idle"), Task(id="plain", queue="q"))
    await runs.finish("done")
    await runs.cancel("cancelled")
    txn = then(increment(), signal(), signal(id_))
    with pytest.raises(KvError, match=error):
        await runs.send(*txn.success)
    with pytest.raises(KvError, match=error):
        await runs.start_with(run("new"), txn)
    with pytest.raises(KvError, match=error):
        await runs.step("a", keys_txn=txn)
    with pytest.raises(KvError, match=error):
        await runs.finish(keys_txn=txn)
    assert (runs.journal(), runs.state_of(), runs.store.current_revision) == ([], RUNNING, 1)
    assert read_status(runs.store, "new") is None


async def test_dead_lettered_run_keeps_a_signal_until_it_is_retried(runs):
    await runs.start()
    await runs.dead_letter()
    await runs.send(signal())
    assert runs.state_of() == FAILED
    await runs.retry()
    assert (runs.state_of(), runs.kinds()) == (RUNNING, [Kind.SIGNAL, Kind.RESUME])


async def test_signal_with_start_creates_the_run_only_once(runs):
    for name in "ab":
        await runs.start_with(run(), then(signal(name=name)))
    assert names(runs) == ["a", "b"]


async def test_signal_with_start_goes_to_the_run_that_replaces_a_cancelled_one(runs):
    await runs.start_with(run(), then(signal(name="old")))
    await runs.cancel(force=True)
    await runs.start_with(run(), then(signal(name="new")))
    assert names(runs) == ["new"]


async def test_signal_with_start_is_refused_unless_the_request_creates_a_run(runs):
    await runs.start("owner", unique_key="k")
    with pytest.raises(KvError, match="not a workflow run"):
        await runs.start_with(Task(id="r", queue="q"), then(signal()))
    with pytest.raises(KvError, match="no such task"):
        await runs.start_with(run(unique_key="k"), then(signal()))
    with pytest.raises(KvError, match="no such task"):
        await runs.start_with(run(), KeysTxnRequest(compare=NEVER_TRUE, failure=[signal()]))
    assert read_status(runs.store, "r") is None


async def test_signal_with_an_idempotency_key_arrives_once(runs):
    await runs.start()
    tag = bytes(8) + OPAQUE + b"key"
    await runs.send(signal(), tag=tag)
    await runs.finish()
    await runs.send(signal(), tag=tag)
    assert names(runs) == ["go"]


async def test_completion_signals_a_run_and_its_own_follow_up_once(runs):
    await runs.submit(run(), Task(id="t", queue="q"))
    await runs.suspend()
    request = {"id": "t", "token": runs.held("t").number, "tasks": [run("next")]}
    for _ in range(2):
        await runs.must(TaskCommand(complete={**request, "keys_txn": then(signal(), signal("next"))}))
    assert (runs.state_of("t"), runs.state_of(), names(runs), names(runs, "next")) == (DONE, RUNNING, ["go"], ["go"])


async def test_consumer_signals_a_run_when_it_acknowledges_a_message(runs):
    await runs.must(await feed_of_two(runs))
    [message] = runs.ledger.running.values()
    await runs.start()
    await runs.suspend()
    await runs.finish(message.task_id, keys_txn=then(signal()))
    assert (runs.state_of(), names(runs)) == (RUNNING, ["go"])


async def test_step_can_signal_its_own_run(runs):
    await runs.start()
    await runs.step("a", keys_txn=then(signal()))
    assert [(one.number, one.kind) for one in runs.journal()] == [(1, Kind.STEP), (2, Kind.SIGNAL)]


@pytest.mark.parametrize(("name", "limit"), [("SIGNALS_MAX", 2), ("SIGNAL_BYTES_MAX", 2500)])
async def test_signals_beyond_the_limit_are_refused_until_some_are_dropped(runs, monkeypatch, name, limit):
    monkeypatch.setattr(signals, name, limit)
    one = signal(data=bytes(1000))
    with pytest.raises(KvError, match="continued as new"):
        await runs.start_with(run(), then(one, one, one))
    await runs.start_with(run(), then(one))
    with pytest.raises(KvError, match="continued as new"):
        await runs.send(one, one)
    await runs.send(one)
    assert (await runs.step("a")).completed
    await runs.drop(1)
    await runs.send(one)


async def test_one_transaction_sends_a_limited_number_of_signals(runs):
    await runs.submit(run(), run("other"))
    with pytest.raises(KvError, match="at most 1000 signals"):
        await runs.send(*[signal()] * TASKS_MAX, signal("other"))
    await runs.send(*[signal()] * TASKS_MAX)


@pytest.mark.parametrize("name", ["", "é" * 65])
async def test_apply_checks_the_name_of_a_signal(runs, name):
    await runs.start()
    with pytest.raises(KvError, match="1 to 128 bytes"):
        await runs.send(signal(name=name))
