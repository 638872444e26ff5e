"""Children: workflows or ordinary tasks that a run starts, and whose outcome the cluster appends to its journal."""

import asyncio
from collections.abc import Callable
from typing import Any, Generic, ParamSpec, TypeVar, cast, final

from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, JournalEntry, Task
from kvstore.tasks.errors import TaskCancelled, TaskFailed
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.errors import load_error
from kvstore.tasks.workflows.journal import Kind
from kvstore.tasks.workflows.run import Run, Want, current_run
from kvstore.tasks.workflows.steps import decoded, failed_entry
from kvstore.tasks.workflows.threads import awaited

P = ParamSpec("P")
R = TypeVar("R")


@final
class Child(Generic[R]):
    """A task that the run has started."""

    def __init__(self, run: Run, started: JournalEntry, decode: Callable[[bytes], Any]) -> None:
        self.id = started.data.decode()  # the task's id
        self._run = run
        self._started = started
        self._decode = decode
        self._end: JournalEntry | None = None
        self._waiting = asyncio.Lock()  # the end is delivered once, but several branches may ask for it

    @awaited
    async def result(self) -> R:
        """Wait for the child's result, without holding a worker. Raises `TaskFailed` or `TaskCancelled`."""
        run, key = self._run, self._started.key
        async with self._waiting:
            action = self._resume if key in run.journal.resumed else None
            want = Want((key,), action, reason=f"child {self._started.name}", is_step=False)
            end = self._end = self._end or await run.receive(want)
        if end.state == DONE:
            return cast(R, decoded(run, self._decode, end.data))
        raise run.caused_by(TaskCancelled(self.id) if end.state == CANCELLED else TaskFailed(end.error), [end.number])

    async def _resume(self) -> None:
        """Resume a child whose failure had failed the run. Starting a new one would repeat its completed steps."""
        journal, key = self._run.journal, self._started.key
        try:
            await journal.store.resume_child(self.id)
        except ClientError as error:
            await journal.refresh()  # the child may have been resumed by hand, and have completed
            if key in journal.children:
                text = f"the child {self.id} cannot be resumed: {error.message}"
                await journal.write(failed_entry(key, self._started.name, error, text))


@awaited
async def child(function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Child[R]:
    """Start a workflow or a task exactly once, and return it without waiting for its result.

    Cancelling the run cancels its unfinished children. If the run finishes otherwise, they continue.
    """
    run = current_run()
    if not isinstance(function, TaskFunction):
        raise InvalidOption(f"a child must be registered with @app.workflow or @app.task, not {function!r:.200}")
    task = function.task(*args, **kwargs)
    identity = function._signature().normalise(args, kwargs) if "id" not in function._options else task.id
    key = run.key("child", function.name, identity)
    entry = await run.receive(Want((key,), lambda: _start(run, key, task)))
    if entry.error:
        raise run.caused_by(load_error(entry), [entry.number])
    return Child(run, entry, function.decode_result)


async def _start(run: Run, key: str, task: Task) -> None:
    entry = JournalEntry(kind=Kind.CHILD, key=key, name=task.name, data=task.id.encode())
    try:
        await run.journal.write(entry, None, [task])
    except ClientError as error:
        await run.journal.write(failed_entry(key, task.name, error, error.message))
