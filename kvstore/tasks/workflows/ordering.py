"""Removes the ways in which asyncio itself would make a workflow differ in two replays.

A custom event loop cannot override these behaviours, so importing this module patches asyncio. The patches have no
effect on other event loops.
"""

import asyncio
import asyncio.mixins
import sys
from collections.abc import Awaitable, Iterable
from functools import wraps
from typing import Any


class OrderedLoop(asyncio.AbstractEventLoop):
    """The kind of event loop on which the patches take effect."""


def _set(*items: Iterable[Any]) -> Any:
    """Replaces `set` in `asyncio.tasks`, and keeps the order of the items on a workflow's loop.

    `as_completed` starts its coroutines in the order of a set, which would depend on their addresses.
    """
    if items and isinstance(asyncio._get_running_loop(), OrderedLoop):
        return dict.fromkeys(items[0]).keys()
    return set(*items)


# Shadow the builtin in that module. Wrapping `as_completed` would miss programs that have already imported it by name.
vars(asyncio.tasks)["set"] = _set

_bound_loop = vars(asyncio.mixins._LoopBoundMixin)["_get_loop"]


def _get_loop(primitive: object) -> Any:
    """Replaces the method that binds a lock or a queue to the first loop that waits for it.

    A lock that outlives a run must not be bound to the run's loop, or it would fail in other runs and in steps.
    """
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, OrderedLoop) else _bound_loop(primitive)


setattr(asyncio.mixins._LoopBoundMixin, "_get_loop", _get_loop)  # noqa: B010

if sys.version_info < (3, 12):
    _wait_for = asyncio.tasks.wait_for

    @wraps(_wait_for)
    async def _wait_in_place(fut: Awaitable[Any], timeout: float | None) -> Any:
        """Replaces `asyncio.wait_for`, which starts an extra task on Python 3.11 but not on later versions."""
        needs_timer = timeout is not None and timeout > 0
        if not needs_timer or not isinstance(asyncio.get_running_loop(), OrderedLoop):
            return await _wait_for(fut, timeout)
        async with asyncio.timeout(timeout):
            return await fut

    vars(asyncio)["wait_for"] = _wait_in_place
