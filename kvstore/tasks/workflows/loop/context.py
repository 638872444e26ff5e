"""The context variables of a workflow's function, and of the asyncio tasks that it starts.

A worker sets variables of its own for each attempt, such as the tracing span. These are the *attempt context*. A
suspended run may stay in memory and go on in a later attempt, so its tasks must then switch to the new values.
"""

import sys
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

_UNSET: Final = object()

active: ContextVar[Any] = ContextVar("kvstore workflow", default=None)  # the `Run` whose function is running
# True in a task that works for an `except` block of another task or thread, where `sys.exception` shows nothing.
in_handler: ContextVar[bool] = ContextVar("kvstore workflow handler", default=False)


def is_handling_error() -> bool:
    """Whether the caller is handling an exception of the workflow."""
    if in_handler.get():
        return True
    run = active.get()
    if run is None:
        return False
    worker_error = run.loop.branches.outer_error  # the worker may drive the run from an `except` block of its own
    return sys.exception() not in (None, worker_error)


def branch_context() -> Context:
    """Return the context for a task that the caller starts."""
    context = copy_context()
    if is_handling_error():
        context.run(in_handler.set, True)
    return context


def switch_attempt_context(earlier: Context, later: Context) -> None:
    """Give the current context the variables of a later attempt, except those that the workflow has set itself."""
    if later is earlier:
        return
    for variable, value in later.items():
        was_set_by_workflow = variable.get(_UNSET) is not earlier.get(variable, _UNSET)
        if not was_set_by_workflow:
            variable.set(value)
