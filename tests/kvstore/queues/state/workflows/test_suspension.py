"""A suspended run holds no worker, misses no wake-up, and keeps the options of a task."""

import pytest

from kvstore.pb.command_pb2 import TimeCommand
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.tasks_pb2 import BLOCKED, DELAYED, FAILED, RUNNING, WAITING, Task, TaskCommand
from kvstore.queues.state.tasks.commands.attempts import STALE_ATTEMPT
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.timer_rows import SECOND
from tests.kvstore.queues.state.workflows.support import DAY, Kind, run, signal, then


async def test_run_without_a_timeout_sleeps_until_a_signal(runs):
    await runs.start()
    attempt = runs.held()
    assert await runs.suspend(reason="x" * 200) == DELAYED
    assert await runs.fail(attempt, is_released=True, suspension={}) == STALE_ATTEMPT
    await runs.wait(36_500 * DAY)
    status = runs.status("r")
    assert (status.state, status.progress, status.time_ms, runs.ledger.running) == (DELAYED, "x" * 128, 0, {})
    await runs.send(signal())
    status = runs.status("r")
    assert (status.state, status.progress, status.attempt, runs.ledger.queues["q"].row.delayed) == (RUNNING, "", 1, 0)
    assert b"t" not in runs.row_kinds()


async def test_run_wakes_at_its_time_and_not_at_that_of_an_earlier_suspension(runs):
    await runs.start()
    await runs.suspend(seconds=5)
    await runs.send(signal())
    await runs.suspend(seconds=10)
    await runs.wait(9)
    assert (runs.state_of(), runs.status("r").time_ms) == (DELAYED, 110_000)
    await runs.wait(1)
    assert (runs.state_of(), runs.held().task.is_suspended) == (RUNNING, False)


@pytest.mark.parametrize("is_signal_first", [True, False])
async def test_signal_in_the_same_entry_as_the_suspension_wakes_the_run(runs, is_signal_first):
    await runs.start()
    token = runs.held().number
    suspend = TaskCommand(fail={"id": "r", "token": token, "is_released": True, "suspension": {"seen": 0}})
    await runs.must(*[suspend, KeysOp(request_txn=then(signal()))][:: -1 if is_signal_first else 1])
    assert runs.held().number > token


@pytest.mark.parametrize("until_ms", [-(2**63), -1, 1, 100_000])
async def test_suspension_until_a_past_time_requeues_the_run(runs, until_ms):
    await runs.start()
    assert await runs.suspend(until_ms=until_ms, reason="sleep") == WAITING
    assert (runs.state_of(), runs.status("r").progress) == (RUNNING, "")


async def test_suspension_until_the_largest_time_has_no_limit(runs):
    await runs.start()
    assert await runs.suspend(until_ms=2**63 - 1) == DELAYED
    assert runs.status("r").time_ms == 0


async def test_suspension_only_releases_a_plain_task(runs):
    await runs.submit(Task(id="t", queue="q"))
    assert await runs.fail(runs.held("t"), is_released=True, suspension={}, is_cancelled=True) == WAITING


async def test_signal_does_not_shorten_a_start_delay_or_a_backoff(runs):
    await runs.start(delay_ms=5000)
    await runs.send(signal())
    assert runs.state_of() == DELAYED
    await runs.wait(5)
    await runs.suspend(seconds=1)
    await runs.wait(1)
    await runs.fail(runs.held())
    await runs.send(signal())
    assert runs.state_of() == DELAYED


async def test_suspension_clears_the_error_and_restores_the_retries(runs):
    await runs.start(retries=1)
    for _ in range(3):
        assert await runs.fail(runs.held()) == DELAYED
        await runs.wait(5)
        await runs.suspend(seconds=1)
        assert runs.status("r").error == ""
        await runs.wait(1)


async def test_start_timeout_and_run_timeout_spare_a_suspended_run(runs):
    await runs.start(start_timeout_ms=1000, run_timeout_ms=1000)
    await runs.suspend()
    await runs.wait(5)
    assert runs.state_of() == DELAYED


async def test_deadline_dead_letters_a_suspended_run_and_starts_its_failure_handler(runs):
    await runs.start(deadline_ms=5000, on_failure=run(""))
    await runs.suspend()
    await runs.wait(5)
    assert (runs.state_of(), runs.ledger.queues["q"].row.delayed) == (FAILED, 0)
    [handler] = runs.ledger.running.values()
    assert (await runs.step("a", handler.task_id)).number == 1


async def test_suspended_run_keeps_its_unique_key(runs):
    await runs.start(unique_key="k")
    await runs.suspend()
    assert (await runs.submit(run("second", unique_key="k"))).ids == ["r"]
    await runs.send(signal())
    await runs.finish()
    assert (await runs.submit(run("second", unique_key="k"))).ids == ["second"]


async def test_runs_can_be_the_members_and_the_final_task_of_a_group(runs):
    await runs.submit(run("last", waits_for=1), run(then="last"))
    await runs.suspend()
    await runs.send(signal("last"))
    assert runs.state_of("last") == BLOCKED
    await runs.send(signal())
    await runs.finish()
    assert (runs.state_of("last"), runs.kinds("last")) == (RUNNING, [Kind.SIGNAL])


@pytest.mark.parametrize(("may_overlap", "count"), [(False, 1), (True, 2)])
async def test_schedule_counts_a_suspended_run_as_unfinished(runs, may_overlap, count):
    schedule = {"name": "s", "next_ms": 101_000, "task": run(""), "may_overlap": may_overlap}
    await runs.must(TaskCommand(set_schedule={"schedule": schedule}))
    await runs.wait(1)
    [first] = runs.ledger.running.values()
    await runs.suspend(first.task_id)
    await runs.wait(10)
    assert len({runs.head(one.task.id).serial for one in list_tasks(runs.store, "", 9)}) == count


async def test_woken_run_waits_while_its_queue_is_paused(runs):
    await runs.start()
    await runs.suspend()
    await runs.must(TaskCommand(set_queue={"name": "q", "paused": True}))
    await runs.send(signal(), signal())
    assert (runs.state_of(), runs.ledger.queues["q"].row.waiting) == (WAITING, 1)
    await runs.must(TaskCommand(set_queue={"name": "q", "paused": False}))
    assert runs.state_of() == RUNNING


async def test_suspended_run_frees_its_slot_and_obeys_the_rate_limit_when_it_wakes(runs):
    await runs.must(TaskCommand(set_queue={"name": "q", "concurrency": 1, "rate": 1}))
    await runs.submit(run(), run("second"))
    await runs.suspend()
    await runs.wait(1)
    await runs.finish("second")
    await runs.send(signal())
    assert runs.state_of() == WAITING
    await runs.wait(1)
    assert runs.state_of() == RUNNING


async def test_time_correction_keeps_the_length_of_a_sleep(runs):
    await runs.start()
    await runs.suspend(seconds=10)
    await runs.must(TimeCommand(correct_to=40 * SECOND))
    await runs.wait(9)
    assert (runs.state_of(), runs.status("r").time_ms) == (DELAYED, 50_000)
    await runs.wait(1)
    assert runs.state_of() == RUNNING
