"""Durable workflows: functions that survive crashes and deploys, because each of their steps is recorded.

    @app.workflow
    async def order(number: int) -> str:
        await step(charge, number)
        await wait_for("confirmed", timeout=timedelta(days=1))
        return await step(ship, number)

A run is a task. Whenever it resumes, its function starts from the top, and each operation that is in the run's journal
returns its recorded outcome. So the function must do all I/O in steps. An ordinary function uses
`kvstore.tasks.workflows.sync` instead of this module.

Importing the engine changes three things in asyncio, for the event loops of runs only: `as_completed` starts its
coroutines in their order, a lock or a queue is not bound to a run's loop, and a run learns which futures it waits for.
"""

from kvstore.tasks.workflows.children import Child, child
from kvstore.tasks.workflows.errors import StepFailed
from kvstore.tasks.workflows.finishing import finish
from kvstore.tasks.workflows.function import WorkflowFunction, continue_as_new
from kvstore.tasks.workflows.reports import is_replaying, logger, set_status
from kvstore.tasks.workflows.run import in_workflow
from kvstore.tasks.workflows.steps import StepOptions, step
from kvstore.tasks.workflows.values import now, patched, random, uuid
from kvstore.tasks.workflows.waits import sleep, wait_for

__all__ = [
    "Child",
    "StepFailed",
    "StepOptions",
    "WorkflowFunction",
    "child",
    "continue_as_new",
    "finish",
    "in_workflow",
    "is_replaying",
    "logger",
    "now",
    "patched",
    "random",
    "set_status",
    "sleep",
    "step",
    "uuid",
    "wait_for",
]
