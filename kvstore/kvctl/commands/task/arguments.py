"""The arguments that several subcommands of `kvctl task` take."""

from collections.abc import AsyncIterator
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.kvctl.arguments import json_value
from kvstore.kvctl.failures import usage

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.tasks import TaskInfo


PAGE_TASKS: Final = 1000
POLL_SECONDS: Final = 1.0  # workers report progress at most this often


class State(StrEnum):
    WAITING = "waiting"
    DELAYED = "delayed"
    BLOCKED = "blocked"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"


COMPLETED: Final = frozenset((State.DONE, State.FAILED, State.CANCELLED))

TaskId = Annotated[str, typer.Argument(metavar="ID", help="The task ID.")]
OptionalId = Annotated[str, typer.Argument(metavar="[ID]", help="The task ID.", show_default=False)]
Workflow = Annotated[bool, typer.Option("--workflow", help="The function is a workflow, and the task is a run of it.")]


async def find(client: "Client", queue: str, state: str, page_tasks: int = PAGE_TASKS) -> AsyncIterator["TaskInfo"]:
    """Yield all tasks in `queue` that are in `state`. An empty string matches any queue or state."""
    after = ""
    while True:
        page, after = await client.tasks.find(queue, state, limit=page_tasks, after=after)
        for task in page:
            yield task
        if not after:
            return


def parse_arguments(subcommand: str, arguments: list[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse a task's arguments: JSON lists are positional arguments, and JSON objects are keyword arguments."""
    positional: list[Any] = []
    named: dict[str, Any] = {}
    for text in arguments:
        value = json_value(subcommand, text)
        if isinstance(value, list):
            positional += value
        elif isinstance(value, dict):
            named |= value
        else:
            raise usage(f"{subcommand}: {text!r} is neither a list nor an object; use for example '[{text}]'")
    return positional, named
