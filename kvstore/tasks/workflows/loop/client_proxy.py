"""Lets a workflow's function use the worker's client, although the function's own event loop has no sockets.

`await app.client.get("key")` in that function is carried out on the *host*, which is the worker's event loop.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, final

from kvstore.client.calls.context import before_write
from kvstore.tasks.workflows.loop.io_guard import IoGuard, RefusedWrite


class WorkflowLoop(Protocol):
    io_guard: IoGuard

    def on_host(self, call: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Have the host await a call."""


@final
class ClientProxy:
    """Stands in for the client, or for a part of it such as `client.tasks`."""

    def __init__(self, loop: WorkflowLoop, target: object) -> None:
        self._loop = loop
        self._target = target

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        running_loop: object = asyncio._get_running_loop()
        if running_loop is not self._loop:  # the workflow has passed this proxy to a step, which may do any I/O
            return attribute
        if callable(attribute):
            return _method_on_host(self._loop, name, attribute)
        is_part_of_client = type(attribute).__module__.startswith("kvstore.client")
        return ClientProxy(self._loop, attribute) if is_part_of_client else attribute


def _method_on_host(loop: WorkflowLoop, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a coroutine method so that the host awaits it. Any other method fails the workflow's run."""
    if not inspect.iscoroutinefunction(method):
        raise loop.io_guard.fail_run(f"uses the client's {name}")

    async def call(*args: Any, **kwargs: Any) -> Any:
        guard = loop.io_guard

        async def call_without_writes() -> Any:
            token = before_write.set(guard.refuse_write)
            try:
                return await method(*args, **kwargs)
            finally:
                before_write.reset(token)

        guard.raise_if_forbidden()
        guard.warn_once_per_line(f"the client's {name}")
        try:
            return await loop.on_host(call_without_writes)
        except RefusedWrite:
            raise guard.fail_run(f"writes with the client's {name}") from None

    return call
