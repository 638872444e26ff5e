"""Patches asyncio where it would make two replays of a workflow differ, and a custom event loop cannot prevent that.

Importing this module installs three patches, which have no effect on other event loops:

1. `as_completed` starts its coroutines in the given order, and not in the order of their addresses.
2. A lock or a queue is not bound to a workflow's loop, since it would then fail in other runs and in steps.
3. `wait`, `gather`, `shield` and `as_completed` tell a branch's run which futures they wait for.

The patches use `vars` and `setattr`, because the type checker rejects plain assignments to these names.
"""

import asyncio
import asyncio.mixins
from collections.abc import Iterable
from typing import Any

from kvstore.tasks.workflows.loop.branches import Branch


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


def _report_awaited_futures() -> None:
    add_to_call_graph = asyncio.future_add_to_awaited_by

    def report(future: asyncio.Future[Any], waiter: asyncio.Future[Any], /) -> None:
        add_to_call_graph(future, waiter)
        if type(waiter) is Branch:
            waiter.branches.note_awaited(future)

    vars(asyncio.futures)["future_add_to_awaited_by"] = report


_keep_order_in_as_completed()
_keep_locks_unbound()
_report_awaited_futures()
