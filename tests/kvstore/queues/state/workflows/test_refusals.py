"""Tasks that a worker has refused wait for the next slot of another. The worker 5 has room for all tasks."""

from collections import Counter

import pytest

from kvstore.common import levels
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.pb.tasks_pb2 import DELAYED, FAILED, RUNNING, WAITING, Task, TaskJournalResponse
from kvstore.queues.state.tasks import tasks as task_state
from kvstore.queues.state.tasks.commands.failures import describe_refusals


async def refuse(runs, id_="r", **options):
    return await runs.fail(runs.held(id_), is_unfit=True, **options)


async def refused(runs, ids):
    await runs.work(0, worker=6)
    for id_ in ids:
        await runs.submit(Task(id=id_, queue="q"))
        assert await refuse(runs, id_) == WAITING


def tasks_of(runs, worker):
    return "".join(delivery.task_id for delivery in runs.ledger.workers[worker].attempts.values())


@pytest.mark.parametrize("worker", [6, 7])
async def test_refused_tasks_take_the_next_slots_of_any_untried_worker_and_block_nothing(runs, worker):
    await refused(runs, "abc")
    await runs.start("x")
    await runs.cancel("b")
    assert (tasks_of(runs, 5), runs.ledger.queues["q"].waiting_count) == ("x", 2)
    await runs.work(0)
    await runs.work(1, worker)
    await runs.start("u", priority=1)
    for id_ in "auc":
        assert (tasks_of(runs, worker), runs.held(id_).attempt) == (id_, 1)
        await runs.finish(id_, tasks=[Task(id=f"after {id_}", queue="q")])
    assert b"O" not in runs.row_kinds()


async def test_worker_passes_the_tasks_that_it_has_refused(runs):
    await runs.work(0, worker=7)
    await refused(runs, "ab")
    await runs.work(1, worker=6)
    await refuse(runs, "a")
    await runs.start("c")
    await refuse(runs, "c")
    await runs.finish("b")
    await runs.work(1, worker=7)
    assert [tasks_of(runs, worker) for worker in (5, 6, 7)] == ["", "c", "a"]


async def test_chain_of_tasks_in_another_queue_does_not_keep_the_slot(runs):
    await runs.work(1, worker=6, queues=("q", "other"))
    await runs.submit(Task(id="x", queue="other"))
    await runs.start("a")
    await refuse(runs, "a")
    for id_, next_id in ("xy", "yz"):  # the queues take turns
        await runs.finish(id_, tasks=[Task(id=next_id, queue="other")])
    assert tasks_of(runs, 6) == "a"


@pytest.mark.parametrize(("level", "second"), [(levels.OTHER_WORKERS - 1, "y"), (levels.OTHER_WORKERS, "a")])
async def test_follow_up_task_waits_for_the_turn_of_its_queue(runs, second):
    await runs.work(1, worker=6, queues=("chain", "other"))
    await runs.submit(Task(id="x", queue="chain"))
    await runs.submit(Task(id="a", queue="other"))
    await runs.finish("x", tasks=[Task(id="y", queue="chain")])
    assert tasks_of(runs, 6) == second
    await runs.finish(second)
    assert {second, tasks_of(runs, 6)} == {"a", "y"}


async def test_backlog_does_not_keep_a_refused_task_from_the_limit_of_its_queue(runs):
    await runs.ask(set_queue={"name": "q", "concurrency": 1})
    await refused(runs, "a")
    await runs.start("x")
    await runs.start("y")
    await runs.work(1, worker=6)
    await runs.finish("x")
    assert tasks_of(runs, 6) == "a"


@pytest.mark.parametrize("event", ["expires", "changes its queues", "gets room"])
async def test_long_line_is_worked_off_in_several_entries(runs, monkeypatch, event):
    monkeypatch.setattr(task_state, "STARTS_MAX", 2)
    await refused(runs, "abcde")
    if event == "expires":
        await runs.must(LeaseRevoke(ids=[6]))
    else:
        await runs.work(9, worker=6, queues=("q" if event == "gets room" else "other",))
    assert len(runs.ledger.running) <= 2
    for _ in range(5):
        await runs.ask(due={"queues": runs.ledger.unblocked_queues(runs.state.time)})
    assert tasks_of(runs, 6 if event == "gets room" else 5) == "abcde"
    assert [await refuse(runs, "a"), await refuse(runs, "b", is_final=True)] == [DELAYED, FAILED]


async def test_worker_that_lacks_the_function_counts_as_tried(runs):
    await refused(runs, "r")
    await runs.work(1, worker=6)
    assert await refuse(runs, is_released=True, delay_ms=500) == DELAYED
    await runs.wait(1)
    assert runs.held().holder == 5
    assert await refuse(runs, is_final=True) == FAILED


async def test_task_that_a_worker_lacks_takes_the_next_slot_of_another(runs):
    await runs.work(0, worker=6)
    await runs.start()
    assert await refuse(runs, is_released=True, delay_ms=500) == WAITING
    await runs.work(1, worker=6)
    assert tasks_of(runs, 6) == "r"


async def test_each_worker_gets_a_run_at_most_twice_before_it_is_astray(runs):
    await runs.start()
    await runs.step("a")
    for worker in range(6, 10):
        await runs.work(1, worker)
    offers = Counter()
    while runs.state_of() == RUNNING:
        offers[runs.held().holder] += 1
        page = TaskJournalResponse()
        describe_refusals(page, runs.ledger, levels.OTHER_WORKERS, runs.held())
        if page.has_untried_workers:
            await refuse(runs, is_released=True)
        else:
            await runs.fail(runs.held(), is_astray=True, is_final=True)
    assert (runs.state_of(), len(offers), max(offers.values())) == (FAILED, 5, 2)


async def test_run_is_not_astray_while_a_worker_has_only_refused_its_signal(runs):
    await runs.start()
    await runs.step("a")
    await runs.work(1, worker=6)
    await refuse(runs, is_released=True)
    await runs.fail(runs.held(), is_astray=True, is_final=True)
    assert (runs.state_of(), runs.held().holder) == (RUNNING, 5)


@pytest.mark.parametrize("level", [levels.OTHER_WORKERS - 1])
async def test_earlier_level_fails_an_unfit_task(runs):
    await runs.start()
    await runs.work(1, worker=6)
    assert await refuse(runs, is_final=True) == FAILED
