"""A full store or a full backlog refuses what adds to a journal, but not what lets runs finish."""

import pytest

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, DONE
from tests.kvstore.queues.state.workflows.support import DAY, Kind, run, signal


async def test_nospace_refuses_checkpoints_and_signals_but_lets_runs_end(runs):
    await runs.submit(run(), run("other"))
    await runs.step("a")
    await runs.child(run("c"))
    await runs.must(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE, memberID=1))
    for request in (lambda: runs.step("b"), lambda: runs.send(signal())):
        with pytest.raises(KvError, match="database space exceeded"):
            await request()
    await runs.drop(1)
    assert await runs.suspend() == DELAYED
    await runs.finish("c")
    await runs.finish()
    await runs.suspend("other")
    assert await runs.cancel("other", force=True) == CANCELLED
    assert (runs.state_of(), runs.kinds()) == (DONE, [Kind.CHILD, Kind.CHILD_END])
    await runs.wait(8 * DAY)
    assert runs.store.task_bytes == 0
