"""Lets a workflow's function use the worker's client, although the function's own event loop has no sockets.

`await app.client.get("key")` in that function is carried out on the *host*, which is the worker's event loop.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, final

from kvstore.tasks.workflows.loop.io_guard import IoGuard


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
        loop.io_guard.check_client_call(name)
        return await loop.on_host(lambda: method(*args, **kwargs))

    return call
