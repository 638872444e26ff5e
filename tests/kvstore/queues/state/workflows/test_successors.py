"""Tasks that are submitted with the unique key or the id of a cancelled run that is still compensating."""

import pytest

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, FAILED, RUNNING, WAITING, Task
from tests.kvstore.queues.state.workflows.support import DAY, Kind, assert_counters_match, run, signal, then


@pytest.fixture(autouse=True)
async def stopping(runs):
    await runs.start(unique_key="key")
    await runs.step("a")
    await runs.suspend()
    await runs.cancel()


async def stop(runs):
    await runs.fail(runs.held(), is_cancelled=True)
    await runs.wait(0)


async def test_end_of_a_run_copies_no_payload_and_is_hidden_until_its_successor_exists(runs):
    await runs.start(name="second", payload=bytes(20_000))
    work_before = runs.ledger.rows.work_bytes
    await runs.fail(runs.held(), is_cancelled=True)
    assert runs.ledger.rows.work_bytes == work_before
    assert runs.state_of() == WAITING
    assert_counters_match(runs.store)
    assert (await runs.start_with(run(name="third"), then(signal()))).duplicates
    await runs.wait(0)
    assert (runs.status("r").task.name, runs.kinds()) == ("second", [Kind.SIGNAL])


async def test_unique_key_is_free_at_once_and_stays_with_the_new_run(runs):
    await runs.start("second", unique_key="key")
    await stop(runs)
    assert (await runs.submit(run("third", unique_key="key"))).ids == ["second"]


@pytest.mark.parametrize("end", ["is_cancelled", "is_final", "is_astray", "completed"])
async def test_run_with_the_same_id_follows_the_compensation_and_keeps_its_signals(runs, end):
    payload = bytes(20_000)
    assert not (await runs.start_with(run(payload=payload, unique_key="key"), then(signal(name="one")))).duplicates
    assert (await runs.start_with(run(), then(signal(name="two")))).duplicates
    assert (await runs.submit(run("other", unique_key="key"))).ids == ["r"]
    await runs.step("undo")
    assert runs.kinds() == [Kind.STEP, Kind.CANCEL, Kind.STEP]
    assert_counters_match(runs.store)

    await (runs.finish() if end == "completed" else runs.fail(runs.held(), **{end: True}))
    if end in ("is_astray", "is_final"):  # a dead letter stays until it is dealt with
        await runs.cancel(dismiss=True)
    await runs.wait(8 * DAY)
    assert (runs.state_of(), runs.status("r").task.payload) == (RUNNING, payload)
    assert [entry.name for entry in runs.journal()] == ["one", "two"]


@pytest.mark.parametrize("way", ["resume", "dismiss"])
async def test_failed_compensation_stays_until_it_is_dealt_with(runs, way):
    await runs.start(name="second", unique_key="key")
    await runs.dead_letter()
    await runs.wait(DAY)
    assert (runs.state_of(), runs.kinds()) == (FAILED, [Kind.STEP, Kind.CANCEL])
    if way == "resume":
        await runs.retry()
        await runs.finish()
        await runs.wait(0)
    else:
        await runs.cancel(dismiss=True)
    assert (runs.state_of(), runs.status("r").task.name) == (RUNNING, "second")
    assert (await runs.submit(run("other", unique_key="key"))).ids == ["r"]


@pytest.mark.parametrize("finished", [[], ["owner"], ["owner", "edit"]])
async def test_later_edit_replaces_a_successor_that_debounces(runs, finished):
    await runs.start("owner", unique_key="key")
    await runs.start_with(run(unique_key="key", debounce=True), then(signal()))
    await runs.start("edit", unique_key="key", debounce=True)
    await runs.fail(runs.held(), is_cancelled=True)
    for id_ in finished:
        await runs.finish(id_)
    await runs.wait(0)
    assert runs.state_of("edit") != CANCELLED
    assert runs.state_of() == CANCELLED
    assert (await runs.submit(run(unique_key="key", debounce=True))).duplicates


async def test_successor_that_is_the_last_edit_replaces_an_earlier_one(runs):
    await runs.start("edit", unique_key="key", debounce=True, delay_ms=5000)
    await runs.start(unique_key="key", debounce=True)
    await stop(runs)
    assert (runs.state_of("edit"), runs.state_of()) == (CANCELLED, RUNNING)
    assert b"U" not in runs.row_kinds()


async def test_second_cancellation_makes_room_for_a_third_task(runs):
    await runs.start_with(run(name="second", unique_key="key"), then(signal()))
    await runs.cancel()
    await runs.submit(Task(id="r", queue="q", name="third", unique_key="key"))
    await stop(runs)
    assert runs.status("r").task.name == "third"
    await runs.finish()
    await runs.wait(2 * DAY)
    assert runs.store.task_bytes == 0


@pytest.mark.parametrize("is_dropped", [True, False])
async def test_later_edit_waits_for_the_successor(runs, is_dropped):
    await runs.start(unique_key="key")
    await runs.start("edit", unique_key="key", debounce=True)
    if is_dropped:
        await runs.cancel()
        await stop(runs)
    else:
        await stop(runs)
        assert runs.state_of("edit") == DELAYED
        await runs.finish()
    assert runs.state_of("edit") == RUNNING


async def test_heir_of_a_waiting_run_starts_after_its_compensation(runs):
    await runs.start("owner", key="ann", unique_key="document")
    await runs.step("a", "owner")
    await runs.start("heir", key="ann", unique_key="document", debounce=True)
    await runs.fail(runs.held("owner"), is_released=True, is_leaving=True)
    await runs.cancel("owner")
    await runs.work(9)
    assert runs.state_of("heir") == DELAYED
    await runs.fail(runs.held("owner"), is_cancelled=True)
    assert runs.state_of("heir") == RUNNING


@pytest.mark.parametrize("level", [levels.DEPLOYS - 1])
async def test_earlier_level_takes_them_for_duplicates(runs):
    assert (await runs.submit(run(), run("second", unique_key="key"))).duplicates == [0, 1]
    await stop(runs)
    assert runs.state_of() == CANCELLED
