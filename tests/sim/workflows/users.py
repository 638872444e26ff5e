"""The users of runs. Each starts one run, sends its signals, and cancels or resumes it if its script says so."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.client import txn
from kvstore.client.errors import PreconditionFailed
from kvstore.pb import tasks_pb2 as pb
from raft.testing.loop import SECOND
from tests.sim.workflows.checks import Records
from tests.sim.workflows.connection import Connection, persistently
from tests.sim.workflows.programs import Programs
from tests.sim.workflows.scripts import Script


async def use(records: Records, programs: Programs, script: Script) -> None:
    options = records.world.options
    id_ = script.id
    rng = options.stream(f"user {id_}")
    connection = Connection(records, rng)

    async def later(seconds: float, call: Callable[[], Awaitable[object]]) -> None:
        await asyncio.sleep(seconds * rng.random())
        await persistently(call)

    task = programs.main.using(id=id_).task(id_, script.operations, 0, [])
    await later(0.7 * options.safety / SECOND, partial(connection.submit, task))
    records.started(id_)
    for number in range(script.signals):
        # The guard makes a repeated request send nothing, so each value is in the journal once.
        guard = f"sent/{id_}/{number}"
        request = txn.txn([txn.version(guard).equals(0)], [txn.put(guard), txn.signal(id_, "go", f"signal {number}")])
        await later(3.0, partial(connection.txn, request))
    if script.is_cancelled:
        await later(2.0, partial(connection.cancel, id_))
    if "broken" in script.operations:
        while records.state(id_) != pb.FAILED:
            await asyncio.sleep(0.5)
        records.repaired.add(id_)
        records.mark("resumed")
        try:
            await persistently(partial(connection.retry, id_))
        except PreconditionFailed:  # an earlier request has resumed the run, which has completed since
            assert records.state(id_) == pb.DONE
