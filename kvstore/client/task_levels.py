"""Keeps the options of tasks from members that would ignore them."""

from collections.abc import Iterable

from kvstore.client.calls import Calls
from kvstore.common import levels
from kvstore.common.task_options import newest_option
from kvstore.pb.tasks_pb2 import Task


async def require_options(calls: Calls, tasks: Iterable[Task], timeout: float | None) -> None:
    """Raise `Unimplemented` unless all members know the options of these tasks."""
    if option := newest_option(tasks):
        await calls.require_level(levels.TRANSACTIONS, option, timeout)
