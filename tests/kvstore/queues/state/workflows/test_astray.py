"""Runs that a worker cannot replay: they go to the other workers, and have no effect if none can."""

import pytest

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.tasks_pb2 import BLOCKED, CANCELLED, DELAYED, FAILED, RUNNING, WAITING, Task
from tests.kvstore.queues.state.workflows.support import DAY, Kind, assert_counters_match, run


async def refuse(runs, id_="r"):
    return await runs.fail(runs.held(id_), is_final=True, is_astray=True)


async def astray_child(runs, **options):
    await runs.start("parent")
    await runs.child(run(unique_key="key", on_failure=Task(queue="alerts"), **options), "parent")
    await runs.step("a")
    assert await refuse(runs) == FAILED
    assert_counters_match(runs.store)


async def test_run_is_offered_once_to_each_worker_of_its_queue(runs):
    await runs.start(retries=0)
    await runs.step("a")
    await runs.work(worker=6)
    await runs.work(worker=7)
    await runs.work(worker=8, queues=("other",))
    for _ in range(2):
        offers = {runs.held().holder: await refuse(runs) for _ in range(3)}
        assert (sorted(offers), list(offers.values())) == ([5, 6, 7], [WAITING, WAITING, FAILED])
        await runs.retry()
    assert runs.held().attempt == 1


@pytest.mark.parametrize("level", [levels.DEPLOYS])
@pytest.mark.parametrize("returns", [True, False])
async def test_earlier_level_backs_off_for_a_worker_without_room_until_that_is_gone(runs, returns):
    await runs.start()
    await runs.step("a")
    await runs.work(0, worker=6)
    for _ in range(3):
        assert await refuse(runs) == DELAYED
        await runs.wait(5)
    await (runs.work(worker=6) if returns else runs.must(LeaseRevoke(ids=[6])))
    await refuse(runs)
    assert runs.state_of() == (RUNNING if returns else FAILED)


async def test_astray_run_has_no_effect_and_is_kept(runs):
    await astray_child(runs, keep_ms=1)
    await runs.wait(30 * DAY)
    assert runs.status("r").is_astray
    assert runs.kinds("parent") == [Kind.CHILD]
    assert "alerts" not in runs.ledger.queues
    assert (await runs.submit(run("second", unique_key="key"))).ids == ["r"]

    await runs.retry()
    await runs.finish()
    assert runs.kinds("parent") == [Kind.CHILD, Kind.CHILD_END]
    assert (await runs.submit(run("second", unique_key="key"))).ids == ["second"]


@pytest.mark.parametrize("allow_failures", [True, False])
async def test_group_waits_for_an_astray_run(runs, allow_failures):
    await runs.submit(Task(id="last", queue="q", waits_for=1, allow_failures=allow_failures), run(then="last"))
    await runs.step("a")
    await refuse(runs)
    await runs.wait(1)
    assert runs.state_of("last") == BLOCKED
    await runs.retry()
    await runs.finish()
    assert runs.state_of("last") == RUNNING


async def test_group_ignores_the_earlier_failure_of_a_run_that_is_astray(runs):
    await runs.submit(Task(id="last", queue="q", waits_for=1), run(then="last"))
    await runs.step("a")
    await runs.dead_letter()
    await runs.retry()
    await refuse(runs)
    await runs.wait(1)
    assert runs.state_of("last") == BLOCKED


@pytest.mark.parametrize("way", ["cancel", "force", "dismiss", "deadline"])
async def test_each_end_of_an_astray_run_reaches_its_parent_and_frees_its_key(runs, way):
    await astray_child(runs, deadline_ms=5000)
    if way != "deadline":
        await runs.cancel(force=way == "force", dismiss=way == "dismiss")
    if way == "cancel":
        assert await refuse(runs) == FAILED
        await runs.retry()
        await runs.cancel()
        assert runs.kinds().count(Kind.CANCEL) == 1
        await runs.fail(runs.held(), is_cancelled=True)
    await runs.wait(5)
    assert [entry.state for entry in runs.journal("parent")[1:]] == [FAILED if way == "deadline" else CANCELLED]
    assert (await runs.submit(run("second", unique_key="key"))).ids == ["second"]


async def test_astray_run_counts_for_the_limit_of_its_key(runs):
    await runs.ask(set_queue={"name": "q", "key_concurrency": 1})
    await astray_child(runs, key="ann")
    await runs.start("next", key="ann")
    await runs.retry()
    await refuse(runs)
    assert runs.state_of("next") == WAITING
    await runs.cancel(force=True)
    assert runs.state_of("next") == RUNNING


async def test_run_that_no_code_has_begun_fails_as_usual(runs):
    await runs.start()
    assert await refuse(runs) == FAILED
    assert not runs.status("r").is_astray


@pytest.mark.parametrize("level", [levels.TASK_INDEX - 1])
async def test_run_that_is_indexed_while_astray_stays_listed(runs):
    await runs.start()
    await runs.step("a")
    await runs.must(FeatureLevel(level=levels.DEPLOYS))
    await refuse(runs)
    while not runs.ledger.totals.is_indexed:
        await runs.ask(index={})
    await runs.retry()
    assert runs.held().listing


@pytest.mark.parametrize("level", [levels.DEPLOYS - 1])
async def test_earlier_level_dead_letters_the_run(runs):
    await astray_child(runs)
    assert runs.kinds("parent") == [Kind.CHILD, Kind.CHILD_END]
