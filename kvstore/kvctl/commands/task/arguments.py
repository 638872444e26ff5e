"""The arguments that several subcommands of `kvctl task` take."""

import json
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Final, cast

import typer

from kvstore.client.task_states import WORDS, api_state
from kvstore.common import times
from kvstore.kvctl.arguments import json_value
from kvstore.kvctl.failures import as_usage, usage

if TYPE_CHECKING:
    from kvstore.client.tasks import DeletionFilters

POLL_SECONDS: Final = 1.0  # workers report progress at most this often
_TIME_EXAMPLES: Final = '"2026-12-18 18:00", "yesterday 18:00 UTC" or "2h ago"'

TaskId = Annotated[str, typer.Argument(metavar="ID", help="The task ID.")]
OptionalId = Annotated[str, typer.Argument(metavar="[ID]", help="The task ID.", show_default=False)]
# The flag is not --key, which names the private key for TLS.
TaskKey = Annotated[str, typer.Option(help="The task's key, such as a customer. The keys of a queue take turns.")]
Workflow = Annotated[bool, typer.Option("--workflow", help="The function is a workflow, and the task is a run of it.")]

# The filter options are lists, so that `parse_filters` can refuse an option that is given twice. Otherwise typer would
# silently use the last value.
Queue = Annotated[list[str] | None, typer.Option(metavar="NAME", help="Only tasks of this queue.")]
State = Annotated[
    list[str] | None,
    typer.Option(
        metavar="WORD", help=f"Only tasks in this state: {', '.join(WORDS)}.", autocompletion=lambda: list(WORDS)
    ),
]
Name = Annotated[list[str] | None, typer.Option(metavar="FUNCTION", help="Only tasks of the function with this name.")]
Parent = Annotated[list[str] | None, typer.Option(metavar="ID", help="Only the children of this workflow run.")]
Workflows = Annotated[bool, typer.Option("--workflows", help="Only workflow runs.")]
Key = Annotated[list[str] | None, typer.Option(metavar="KEY", help="Only tasks with this key, such as a customer.")]
Astray = Annotated[bool, typer.Option("--astray", help="Only workflow runs that no worker could replay.")]
Since = Annotated[
    list[str] | None, typer.Option(metavar="TIME", help=f"Only tasks submitted since a time such as {_TIME_EXAMPLES}.")
]
Until = Annotated[list[str] | None, typer.Option(metavar="TIME", help="Only tasks submitted before this time.")]
FinishedBefore = Annotated[
    list[str] | None, typer.Option(metavar="TIME", help="Only tasks that finished before this time.")
]
Text = Annotated[
    list[str] | None,
    typer.Option(metavar="WORDS", help="Only tasks whose ID or JSON arguments contain this text as words."),
]


def parse_filters(subcommand: str, workflows: bool, astray: bool, **options: list[str] | None) -> DeletionFilters:
    """Return the client's filters for the options that are given."""
    filters: dict[str, object] = {"only_workflows": True} if workflows else {}
    if astray:
        filters["only_astray"] = True
    for name, texts in options.items():
        if not texts:
            continue
        option = f"{subcommand}: --{name.replace('_', '-')}"
        text = texts[0]
        if len(texts) > 1:
            raise usage(f"{option} can be given only once")
        if name == "state" and api_state(text) is None:
            raise usage(f"{option} must be one of {', '.join(WORDS)}, not {text!r}")
        filters[name] = _parse_time(option, text) if name in ("since", "until", "finished_before") else text
    if "task_key" in filters:
        filters["key"] = filters.pop("task_key")
    return cast("DeletionFilters", filters)


def _parse_time(option: str, text: str) -> datetime:
    """Parse a time. Raises Failure.

    `parse_point` also accepts revisions, and its syntax errors suggest them. Tasks cannot be selected by revision, so
    both cases get an error message that mentions only times.
    """
    try:
        moment = times.parse_point(text, datetime.now().astimezone())
    except ValueError as error:
        if times.EXAMPLES not in str(error):  # the time is ambiguous or in the future
            raise usage(f"{option}: {error}") from None
    else:
        if isinstance(moment, datetime):
            return moment
    raise usage(f"{option} must be a time such as {_TIME_EXAMPLES}, not {text!r}")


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
            with as_usage(f"{subcommand}: {text!r} is not JSON: "):
                json.dumps(value, allow_nan=False)  # Python's parser accepts more than should be suggested
            raise usage(f"{subcommand}: {text!r} is neither a list nor an object; use for example '[{text}]'")
    return positional, named
