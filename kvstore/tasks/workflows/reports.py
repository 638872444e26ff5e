"""A run's reports on its progress: its status, and log lines that a replay does not repeat."""

import logging
from typing import Any, final

from kvstore.client.durations import InvalidOption
from kvstore.common import codec
from kvstore.common.queues.task_rules import STATUS_BYTES_MAX
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.loop.context import active
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.sync_bridge import awaited


@awaited
async def set_status(value: object) -> None:
    """Publish a status, which `Handle.status`, kvctl and the web UI show. It takes the types of a task's arguments."""
    run = current_run()
    try:
        data = codec.dump_untyped(value)
    except (TypeError, ValueError) as error:
        raise InvalidOption(f"a status must be data: {error}") from None
    if len(data) > STATUS_BYTES_MAX:
        raise InvalidOption(f"a status can have {STATUS_BYTES_MAX} bytes as JSON, but this one has {len(data)}")
    operation = run.begin_operation("status", "status")

    async def write() -> None:
        await run.journal.write(run.make_entry(operation, Kind.VALUE, data=data), is_status=True)

    previous_number = run.status_number  # the number of the entry that holds the current status
    entry = await run.receive(EntryRequest(operation, write))
    run.status_number = max(previous_number, entry.number)


def is_replaying() -> bool:
    """Return whether the caller is a part of a workflow's function that has run before, or is being interrupted."""
    run: Run | None = active.get()
    return run is not None and run.is_replaying


@final
class _Logger(logging.LoggerAdapter[logging.Logger]):
    def isEnabledFor(self, level: int) -> bool:
        return not is_replaying() and super().isEnabledFor(level)

    def process(self, msg: object, kwargs: Any) -> tuple[object, Any]:
        return msg, kwargs  # the base class would drop the caller's `extra`


def logger(name: str | None = None) -> logging.LoggerAdapter[logging.Logger]:
    """Like `logging.getLogger`, but the logger is silent while `is_replaying()`."""
    return _Logger(logging.getLogger(name))
