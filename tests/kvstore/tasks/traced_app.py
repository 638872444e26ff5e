"""The app of test_observing.py. Its child process imports this module."""

import asyncio
import os
import signal

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from kvstore.tasks import App, Retry, current
from kvstore.tasks.workflows import child, sleep, step

app = App(task_defaults={"retries": 0})
_WORKER = os.environ.get("TRACED_APP_WORKER")  # set only after the worker has imported this module


@app.around_process
def trace_in_children() -> None:
    if _WORKER:
        trace.set_tracer_provider(TracerProvider())


@app.task
def accept(order: int) -> None:
    current().submit(fulfil.using(id=f"order-{order}", headers=current().headers), order)


def charge(order: int) -> str:
    return current().headers["tenant"]


def ship(order: int) -> None:
    current().message("shipped", str(order), headers={"carrier": "post"})


@app.workflow
async def fulfil(order: int) -> str:
    tenant = await step(charge, order)
    await sleep(3600)
    await child(where)
    await step(ship, order)
    return tenant


@app.task
def where() -> tuple[int, dict[str, str]]:
    """Return the id of the current trace, and the task's headers."""
    return trace.get_current_span().get_span_context().trace_id, current().headers


app.task(name="where_isolated", isolated=True)(where.function)


@app.task(isolated=True)
def killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
async def misbehave(how: str) -> None:
    if how == "raised":
        raise ValueError(how)
    if how == "retry":
        raise Retry
    if how == "refused":
        current().increment("stock", -1, minimum=0)
    if how in ("timed_out", "cancelled"):
        await asyncio.Event().wait()
