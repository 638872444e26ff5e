"""What feature level 6 adds to a run: its status, its unread signals, its compensation, and reruns from a step."""

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import DONE, RUNNING, TaskCommand, TaskRetryResponse
from tests.kvstore.queues.state.workflows.support import Kind, run, signal


async def use_all_fields(runs):
    """Returns what the run shows while it is dead-lettered, and when it is done."""
    await runs.start()
    status = runs.checkpoint("status", entry={"kind": Kind.VALUE, "data": b"7"})
    status.complete.checkpoint.is_status = True
    await runs.must(status)
    await runs.suspend()
    await runs.send(signal(), signal())
    await runs.step("failed", entry={"kind": Kind.FAILED, "compensated_from": 1})
    await runs.dead_letter()
    failed = runs.status("r")
    rerun = TaskCommand(retry={"id": "r", "from_entry": 1, "confirmed": True})
    response = TaskRetryResponse.FromString(await runs.must(rerun))
    await runs.finish(received_signals=1)
    shown = (failed.status, failed.has_compensated, response.has_compensated, runs.status("r").unread_signals)
    return (*shown, runs.head().seen, list(runs.journal()[-1].numbers))


async def test_fields_of_level_6_take_effect_alike_on_all_members(runs):
    assert await use_all_fields(runs) == (b"7", True, True, 1, 1, [1])
    assert (runs.status("r").status, runs.status("r").has_compensated) == (b"7", False)


@pytest.mark.parametrize("level", [levels.WORKFLOWS])
async def test_fields_of_level_6_have_no_effect_at_level_5(runs):
    assert await use_all_fields(runs) == (b"", False, False, 0, 0, [])


async def test_rerun_needs_a_finished_run_that_nobody_has_counted(runs):
    async def rerun(id_, number=1):
        await runs.must(TaskCommand(retry={"id": id_, "from_entry": number}))

    await runs.start()
    await runs.child(run("child"))
    await runs.step("a", "child")
    with pytest.raises(KvError, match="has not finished"):
        await rerun("r")
    await runs.finish("child")
    await runs.finish(result=b"large" * 1000)
    for id_, number, text in (("child", 1, "its parent or its group"), ("r", 3, "no entry 3")):
        with pytest.raises(KvError, match=text):
            await rerun(id_, number)
    assert runs.state_of() == DONE
    await rerun("r")
    assert runs.state_of() == RUNNING
