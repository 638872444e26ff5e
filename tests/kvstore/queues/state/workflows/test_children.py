"""However a child finishes, the run that has started it learns the outcome, and no other run does."""

import pytest

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, DONE, FAILED, RUNNING, Task
from kvstore.queues.state.tasks.commands import appends
from kvstore.queues.state.tasks.reads import read_status
from tests.kvstore.queues.state.task_support import ack
from tests.kvstore.queues.state.workflows.support import Kind, run


def ends(runs, id_="r"):
    return [(one.state, one.data) for one in runs.journal(id_) if one.kind == Kind.CHILD_END]


async def lose_worker(runs):
    await runs.work(1, worker=6, queues=("slow",))
    await runs.must(LeaseRevoke(ids=[6]))


@pytest.mark.parametrize("is_workflow", [False, True])
@pytest.mark.parametrize(
    ("options", "finish", "outcome"),
    [
        ({"payload": bytes(9000)}, lambda runs: runs.finish("c", result=b"7" * 9000), (DONE, b"7" * 9000)),
        ({}, lambda runs: runs.must(ack(runs.held("c"))), (DONE, b"")),
        ({}, lambda runs: runs.dead_letter("c"), (FAILED, b"")),
        ({"queue": "slow"}, lambda runs: runs.cancel("c"), (CANCELLED, b"")),
        ({"queue": "slow", "waits_for": 1}, lambda runs: runs.cancel("c"), (CANCELLED, b"")),
        ({"queue": "slow", "retries": 0}, lose_worker, (FAILED, b"")),
        ({"queue": "slow", "start_timeout_ms": 1}, lambda runs: runs.wait(1), (FAILED, b"")),
        ({"deadline_ms": 1}, lambda runs: runs.wait(1), (FAILED, b"")),
    ],
    ids=["result", "ack", "failure", "cancel", "cancel-blocked", "lost-worker", "start-timeout", "deadline"],
)
async def test_end_of_a_child_wakes_its_parent(runs, is_workflow, options, finish, outcome):
    await runs.start()
    await runs.child(Task(**{"id": "c", "queue": "q", "is_workflow": is_workflow, **options}))
    await runs.suspend()
    await finish(runs)
    assert (runs.state_of(), ends(runs), runs.journal()[-1].key) == (RUNNING, [outcome], "start c")


async def test_failed_attempt_of_a_child_does_not_wake_its_parent(runs):
    await runs.start()
    await runs.child(run("c"))
    await runs.suspend()
    await runs.fail(runs.held("c"))
    assert (runs.state_of(), ends(runs)) == (DELAYED, [])


async def test_retried_child_reports_again_even_to_a_dead_lettered_parent(runs):
    await runs.start()
    await runs.child(Task(id="c", queue="q", payload=bytes(9000)))
    await runs.dead_letter("c")
    await runs.dead_letter()
    await runs.retry("c")
    await runs.finish("c", result=b"7")
    assert (runs.state_of(), ends(runs)) == (FAILED, [(FAILED, b""), (DONE, b"7")])


async def test_child_whose_id_or_unique_key_is_taken_is_refused(runs):
    await runs.submit(run(), run("owner", unique_key="k"), run("cancelled", "idle"))
    await runs.cancel("cancelled")
    for task in (run(), run("owner"), run("c", unique_key="k"), run("cancelled", "idle")):
        with pytest.raises(KvError, match="id or unique key of the child"):
            await runs.child(task)
    assert runs.journal() == []
    assert [(await runs.child(run("c"))).repeated for _ in range(2)] == [False, True]


async def test_children_have_a_limited_depth(runs):
    await runs.start("0")
    for depth in range(appends.DEPTH_MAX):
        await runs.child(run(str(depth + 1)), parent=str(depth))
    with pytest.raises(KvError, match="at most 50 deep"):
        await runs.child(run("too deep"), parent=str(appends.DEPTH_MAX))


@pytest.mark.parametrize("is_id_reused", [False, True])
async def test_child_of_a_deleted_run_reports_to_nobody(runs, is_id_reused):
    await runs.start(keep_ms=1)
    await runs.child(run("c"))
    await runs.finish()
    await runs.wait(1)
    assert read_status(runs.store, "r") is None
    if is_id_reused:
        await runs.start()
        await runs.suspend()
    await runs.finish("c")
    assert not is_id_reused or (runs.state_of(), runs.journal()) == (DELAYED, [])


async def test_task_that_replaces_a_cancelled_child_is_not_a_child(runs):
    await runs.start()
    await runs.child(Task(id="c", queue="q"))
    await runs.cancel("c")
    await runs.submit(Task(id="c", queue="q"))
    await runs.finish("c")
    assert ends(runs) == [(CANCELLED, b"")]


async def test_result_that_does_not_fit_the_journal_arrives_as_a_failure(runs, monkeypatch):
    monkeypatch.setattr("kvstore.queues.state.tasks.transitions.runs.RECORD_BYTES_MAX", 1000)
    await runs.start()
    await runs.child(run("c"))
    await runs.finish("c", result=bytes(1000))
    assert (runs.state_of("c"), ends(runs)) == (DONE, [(FAILED, b"")])
    assert "no room" in runs.journal()[-1].error


async def test_outcome_without_a_result_reaches_a_full_journal_unchanged(runs, monkeypatch):
    monkeypatch.setattr("kvstore.queues.state.tasks.transitions.runs.RECORD_BYTES_MAX", 1)
    await runs.start()
    await runs.child(run("c", "idle"))
    await runs.cancel("c")
    assert ends(runs) == [(CANCELLED, b"")]
