"""Patches asyncio where it would make two replays of a workflow differ, and a custom event loop cannot prevent that.

Importing this module installs four patches, which have no effect on other event loops:

1. `as_completed` starts its coroutines in the given order, and not in the order of their addresses.
2. A lock or a queue is not bound to a workflow's loop, since it would then fail in other runs and in steps.
3. `wait_for` starts no extra task on Python 3.11, as on later versions.
4. A timeout raises `TimeoutError` in a cancelled task before Python 3.11.3, as on later versions.

The patches use `vars` and `setattr`, because the type checker rejects plain assignments to these names.
"""

import asyncio
import asyncio.mixins
import sys
from collections.abc import Awaitable, Iterable
from functools import wraps
from typing import Any

from kvstore.common import timeouts


class OrderedLoop(asyncio.AbstractEventLoop):
    """The kind of event loop on which the patches take effect."""


def _keep_order_in_as_completed() -> None:
    def ordered_set(*args: Iterable[Any]) -> Any:
        if args and isinstance(asyncio._get_running_loop(), OrderedLoop):
            (iterable,) = args
            return dict.fromkeys(iterable).keys()
        return set(*args)

    # Shadow the builtin in that module. Wrapping `as_completed` would miss programs that have imported it by name.
    vars(asyncio.tasks)["set"] = ordered_set


def _keep_locks_unbound() -> None:
    original_get_loop = vars(asyncio.mixins._LoopBoundMixin)["_get_loop"]  # binds to the first loop that calls it

    def get_loop(lock_or_queue: object) -> Any:
        loop = asyncio._get_running_loop()
        return loop if isinstance(loop, OrderedLoop) else original_get_loop(lock_or_queue)

    setattr(asyncio.mixins._LoopBoundMixin, "_get_loop", get_loop)  # noqa: B010


def _avoid_task_in_wait_for() -> None:
    original_wait_for = asyncio.tasks.wait_for

    # Journals identify an asyncio task by the name of its coroutine, so this name must not change.
    @wraps(original_wait_for)
    async def _wait_in_place(fut: Awaitable[Any], timeout: float | None) -> Any:
        needs_timer = timeout is not None and timeout > 0
        if not needs_timer or not isinstance(asyncio.get_running_loop(), OrderedLoop):
            return await original_wait_for(fut, timeout)
        async with timeouts.timeout(timeout):
            return await fut

    vars(asyncio)["wait_for"] = _wait_in_place


def _correct_timeouts() -> None:
    original_init = asyncio.Timeout.__init__

    def init(limit: asyncio.Timeout, when: float | None) -> None:
        original_init(limit, when)
        if type(limit) is asyncio.Timeout and isinstance(asyncio._get_running_loop(), OrderedLoop):
            setattr(limit, "__class__", timeouts.CorrectedTimeout)  # noqa: B010

    setattr(asyncio.Timeout, "__init__", init)  # noqa: B010


_keep_order_in_as_completed()
_keep_locks_unbound()
if sys.version_info < (3, 12):
    _avoid_task_in_wait_for()
if sys.version_info < (3, 11, 3):
    _correct_timeouts()
