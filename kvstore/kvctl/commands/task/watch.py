"""`kvctl task watch`.

It follows up to 100 running tasks, and draws a bar for progress such as `3/10`, `3 of 10` or `30%`.
"""

import asyncio
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.task_states import FINISHED, state_word
from kvstore.kvctl.commands.task.arguments import POLL_SECONDS
from kvstore.kvctl.commands.task.output import note, show_record, task_row
from kvstore.kvctl.context import Context, NoTable
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, flush, joined, say

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskInfo


WATCHED_MAX: Final = 100  # maximum number of tasks that `task watch` shows if no ID is given
_PROGRESS_NUMBERS: Final = re.compile(r"(\d+(?:\.\d+)?) ?(?:%|(?:/|of) ?(\d+(?:\.\d+)?))")  # 40%, 4/10, 4 of 10


async def task_watch(
    context: NoTable,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ID]...", help="The tasks to watch. Default: the tasks that are running now."),
    ] = None,
) -> None:
    """Show the progress of tasks until they finish.

    A terminal gets progress bars, and other outputs get one line per change. The exit code is 1 if a task was
    dead-lettered or cancelled.

    Examples:

    kvctl task watch

    kvctl task watch 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    unsuccessful = 0
    if ids:
        tasks: Sequence[TaskInfo] = await asyncio.gather(*[context.client.tasks.get(id_) for id_ in ids])
    else:
        tasks = [task async for task in context.client.tasks.find_all(state="running", limit=WATCHED_MAX + 1)]
        if len(tasks) > WATCHED_MAX:
            say(f"more than {WATCHED_MAX} tasks are running; the others are not watched")
            tasks = tasks[:WATCHED_MAX]

    display = _bar_display() if context.is_for_people else _line_display(context)
    with display as show:
        while tasks:
            for task in tasks:
                show(task)
                if task.state in ("failed", "cancelled"):
                    unsuccessful += 1
            tasks = [task for task in tasks if task.state not in FINISHED]
            if tasks:
                await asyncio.sleep(POLL_SECONDS)
                tasks = await asyncio.gather(*[context.client.tasks.get(task.id) for task in tasks])
    if unsuccessful:
        raise Failure(f"tasks that were dead-lettered or cancelled: {unsuccessful}; see `kvctl task show ID`")


Show = Callable[["TaskInfo"], None]


@contextmanager
def _line_display(context: Context) -> Iterator[Show]:
    """Yield a function that prints a task, unless the task is unchanged since it was last printed."""
    shown: dict[str, TaskInfo] = {}

    def show(task: TaskInfo) -> None:
        if shown.get(task.id) != task:
            shown[task.id] = task
            show_record(context, task, "\t".join(task_row(task)))
            flush()

    yield show


@contextmanager
def _bar_display() -> Iterator[Show]:
    """Yield a function that creates or updates a task's progress bar."""
    from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

    task_column = TextColumn("{task.fields[what]}", markup=False)
    state_column = TextColumn("{task.fields[state]}", markup=False)
    with Progress(task_column, BarColumn(bar_width=20), state_column, TimeElapsedColumn()) as progress:
        bars: dict[str, TaskID] = {}

        def show(task: TaskInfo) -> None:
            state = joined(" ", state_word(task.state, task.is_suspended), note(task))
            if task.id not in bars:
                what = f"{escaped(task.id)} {escaped(task.name)}"
                bars[task.id] = progress.add_task("", total=None, what=what, state=state)
            done, total = (1, 1) if task.state == "done" else share(task.progress)  # 1 of 1 is a full bar
            progress.update(bars[task.id], completed=done, total=total, state=state)
            if task.state in FINISHED:
                progress.stop_task(bars[task.id])

        yield show


def share(progress: str) -> tuple[float, float | None]:
    """Parse (completed, total) from a worker's progress text. The total is None if the text has no such numbers."""
    match = _PROGRESS_NUMBERS.search(progress)
    if match is None:
        return 0, None
    completed, total = match.groups(default="100")  # the total of a percentage is 100
    return float(completed), float(total) or None  # a total of 0 counts as unknown
