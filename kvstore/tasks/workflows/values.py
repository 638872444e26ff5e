"""Values that would differ between the replays of a run, unless they are recorded.

Each value has a name. If values were matched by their order, a call that new code adds would shift all later values.
"""

import json
import secrets
from collections.abc import Callable
from datetime import UTC, datetime
from uuid import UUID, uuid4

from kvstore.client.task_ids import check_name
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import current_run
from kvstore.tasks.workflows.sync_bridge import awaited


@awaited
async def now(name: str) -> datetime:
    """Return the cluster's time in UTC, as of when the run first came to this call. `name` says what it is for."""
    journal = current_run().journal
    # The cluster gives the entry its log time. The offset from Unix time may change, so it is recorded too.
    entry = await _recorded("now", name, lambda: f'{{"offset_ms":{journal.offset_ms}}}')
    unix_ms = entry.time_ms - json.loads(entry.data)["offset_ms"]
    return datetime.fromtimestamp(unix_ms / 1000, UTC)


@awaited
async def random(name: str) -> float:
    """Return a random number from 0 to below 1, which is the same in every replay. `name` says what it is for."""
    entry = await _recorded("random", name, lambda: repr(secrets.SystemRandom().random()))
    return float(entry.data)


@awaited
async def uuid(name: str) -> UUID:
    """Return a random UUID, which is the same in every replay. `name` says what it is for."""
    entry = await _recorded("uuid", name, lambda: f'"{uuid4()}"')
    return UUID(json.loads(entry.data))


@awaited
async def patched(name: str, *, retired: bool = False) -> bool:
    """Return False in a run that had passed this point before the call was added to the code, and True in any other.

    retired: the code for False is gone. The call can be deleted once the runs that have got True without this option
        have finished.

    Each call decides for itself, so if two places must agree, call it once and keep the answer in a variable. A call
    gives the same answer in every replay, except that resuming a run takes its failure out of the past: a patch
    directly before the failed call then returns True. A worker with the old code puts a run that has got True back for
    a newer worker.
    """
    run = current_run()
    if retired:
        run.replay.retire_patch(name)
    else:
        check_name("a patch", name)
    return await run.patched(name, retired=retired)


async def _recorded(kind: str, name: str, make: Callable[[], str]) -> JournalEntry:
    """Return the value's journal entry. If there is none yet, write one with the JSON text that `make` returns."""
    check_name("a value", name)
    run = current_run()
    operation = run.begin_operation(kind, name, identity=[name])
    return await run.record(operation, Kind.VALUE, lambda: {"data": make().encode()})
