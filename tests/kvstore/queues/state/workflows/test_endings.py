"""How runs are cancelled and retried, and how their journals are deleted in bounded pieces."""

import pytest

from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, DONE, RUNNING, TaskCommand
from kvstore.queues.state.tasks.commands import timers
from kvstore.queues.state.tasks.tables import journals
from tests.kvstore.queues.state.workflows.support import DAY, Kind, run, signal

LEDGER_ROWS = {b"n", b"o", b"q"}  # the totals, the worker and its queue


def entry_rows(runs):
    return len(runs.store.scan(b"qj", b"qk").rest())


async def test_cancel_wakes_a_suspended_run_once_and_lets_it_compensate(runs):
    await runs.start()
    await runs.step("a")
    await runs.suspend()
    assert await runs.cancel() == RUNNING
    await runs.step("undo")
    await runs.suspend(seconds=1)
    assert (await runs.cancel(), runs.state_of()) == (RUNNING, DELAYED)
    await runs.wait(1)
    assert await runs.fail(runs.held(), is_cancelled=True) == CANCELLED
    assert runs.kinds() == [Kind.STEP, Kind.CANCEL, Kind.STEP]


async def test_cancelled_run_may_still_complete(runs):
    await runs.start()
    await runs.cancel()
    await runs.finish()
    assert runs.state_of() == DONE


async def test_run_that_has_not_begun_is_cancelled_at_once(runs):
    await runs.start(queue="idle")
    await runs.send(signal())
    assert await runs.cancel() == CANCELLED


async def test_run_can_be_cancelled_again_after_it_has_continued_as_new(runs):
    await runs.start()
    await runs.cancel()
    await runs.step("next", entry={"kind": Kind.CONTINUED})
    await runs.cancel()
    assert runs.kinds() == [Kind.CANCEL, Kind.CONTINUED, Kind.CANCEL]


async def test_forced_cancel_ends_a_suspended_run_and_leaves_its_children(runs):
    await runs.start()
    await runs.child(run("c"))
    await runs.suspend()
    assert await runs.cancel(force=True) == CANCELLED
    assert (runs.state_of("c"), runs.ledger.queues["q"].row.delayed) == (RUNNING, 0)
    await runs.finish("c")
    assert runs.state_of() == CANCELLED


async def test_forced_cancel_keeps_a_running_run_from_checkpointing_or_suspending(runs):
    await runs.start()
    assert await runs.cancel(force=True) == RUNNING
    with pytest.raises(KvError, match="reassigned"):
        await runs.step("a")
    assert await runs.suspend() == CANCELLED


async def test_retry_keeps_the_journal_and_allows_a_new_cancel(runs):
    await runs.start()
    await runs.step("a")
    await runs.cancel()
    await runs.fail(runs.held(), is_cancelled=True)
    await runs.retry()
    await runs.retry()
    assert (await runs.step("a")).repeated
    await runs.cancel()
    assert runs.kinds() == [Kind.STEP, Kind.CANCEL, Kind.RESUME, Kind.CANCEL]


async def test_run_that_replaces_a_cancelled_one_has_its_own_journal(runs):
    await runs.start()
    await runs.step("a", entry={"data": b"old"})
    await runs.suspend()
    await runs.cancel(force=True)
    await runs.start()
    assert (await runs.step("a", entry={"data": b"new"})).number == 1
    await runs.wait(1)
    assert ([one.data for one in runs.journal()], entry_rows(runs)) == ([b"new"], 1)
    assert (await runs.step("a")).repeated


@pytest.mark.parametrize(("name", "limit"), [("DROPPED_MAX", 2), ("DROPPED_BYTES_MAX", 10_000)])
async def test_journal_is_deleted_in_pieces_and_leaves_no_rows(runs, monkeypatch, name, limit):
    monkeypatch.setattr(journals, name, limit)
    await runs.start()
    for key in "abcde":
        await runs.step(key, entry={"data": bytes(9000)})
    await runs.finish()
    for left in (3, 1, 0):
        await runs.wait(DAY)
        assert entry_rows(runs) == left
    assert (runs.row_kinds(), runs.store.task_bytes) == (LEDGER_ROWS, 0)


async def test_one_entry_deletes_a_limited_number_of_journals(runs, monkeypatch):
    monkeypatch.setattr(timers, "DUE_BYTES_MAX", 100_000)
    for id_ in "abcde":
        await runs.start(id_)
        await runs.step("a", id_)
        await runs.dead_letter(id_)
        await runs.cancel(id_, dismiss=True)
    for left in (3, 1, 0):
        await runs.wait(1)
        assert entry_rows(runs) == left
    assert runs.store.task_bytes == 0


async def test_pruning_frees_a_short_journal_at_once(runs):
    """Otherwise a member whose store is nearly full would see no effect, and go on to delete younger runs."""
    await runs.start()
    await runs.step("a", entry={"data": bytes(9000)})
    await runs.finish()
    await runs.must(TaskCommand(prune={"ids": ["r"]}))
    assert entry_rows(runs) == 0
    assert runs.store.task_bytes < 400
    assert runs.status("r").is_pruned
    for call in (runs.send(signal()), runs.must(TaskCommand(retry={"id": "r", "from_entry": 1}))):
        with pytest.raises(KvError, match="deleted early"):
            await call
    await runs.wait(DAY + 1)
    assert (runs.row_kinds(), runs.store.task_bytes) == (LEDGER_ROWS, 0)


async def test_a_large_task_is_prunable_after_a_retry_and_is_deleted_only_if_its_state_is_named(runs):
    await runs.start(payload=bytes(50_000))
    await runs.dead_letter()
    await runs.retry()
    await runs.finish()
    assert runs.ledger.usage.prunable["q"] > 50_000
    with pytest.raises(KvError, match="only a task that has failed"):
        await runs.cancel(dismiss=True)
    await runs.cancel(dismiss=True, if_state="DONE")
    assert "q" not in runs.ledger.usage.stored
