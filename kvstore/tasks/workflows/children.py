"""Children: workflows or ordinary tasks that a run starts, and whose outcome the cluster appends to its journal."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Generic, ParamSpec, TypeVar, cast, final

from kvstore.client import txn
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import ClientError
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, JournalEntry, Task
from kvstore.tasks.change import current
from kvstore.tasks.errors import TaskCancelled, TaskFailed
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.deliveries import EntryRequest
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.errors import load_error
from kvstore.tasks.workflows.replay import Operation
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.steps import decode_or_stop, failed_entry, step
from kvstore.tasks.workflows.threads import awaited

P = ParamSpec("P")
R = TypeVar("R")


@final
class Child(Generic[R]):
    """A task that the run has started."""

    def __init__(self, run: Run, operation: Operation, started: JournalEntry, decode: Callable[[bytes], Any]) -> None:
        self.id = started.data.decode()  # the task's id
        self._run = run
        self._operation = operation
        self._decode = decode
        # A placeholder for the result if a dry run has only pretended to start the child, and otherwise None.
        self._unknown = run.unknown_result(started)
        self._end: JournalEntry | None = None
        self._waiting = asyncio.Lock()  # the end is delivered once, but several branches may ask for it

    @awaited
    async def result(self, timeout: Duration | None = None) -> R:
        """Wait for the child's result, without holding a worker. Raises `TaskFailed` or `TaskCancelled`.

        timeout: raise `TimeoutError` if the child has not finished in this time. The child goes on.
        """
        run = self._run
        started = self._operation
        if self._unknown is not None:
            return cast(R, self._unknown)
        branch = run.loop.branches.current()
        seconds = None if timeout is None else max(duration_ms("timeout", timeout), 1) / 1000
        async with asyncio.timeout(seconds), self._waiting:
            # The entry with the child's outcome has the same key as the entry of its start. Waiting writes no entry.
            operation = replace(started, kind="result", branch=branch, record_number=0)
            action = self._resume if started.key in run.journal.retried_keys else None
            request = EntryRequest(operation, action, reason=f"child {started.name}", is_wait=True)
            if self._end is None:
                self._end = await run.receive(request)
            end = self._end

        if end.state == DONE:
            return cast(R, decode_or_stop(run, self._decode, end.data))
        error = TaskCancelled(self.id) if end.state == CANCELLED else TaskFailed(end.error)
        raise run.causes.add(error, [end.number])

    @awaited
    async def signal(self, name: str, value: object = None, *, kind: Any = None) -> None:
        """Send a signal to the child, exactly once. The arguments and errors are those of `Handle.signal`."""
        operation = txn.signal(self.id, name, value, kind=kind)
        operation.is_exact = True  # the id comes from the cluster, and needs no look-up

        async def send() -> None:
            current()._append(operation)

        await step.using(name=f"signal {name} to {self._operation.name}", key=self._operation.key, retries=0)(send)

    @awaited
    async def cancel(self) -> None:
        """Cancel the child, unless it has finished. `result` waits until it has stopped."""

        async def cancel() -> None:
            if self._operation.key in self._run.journal.children:
                await self._run.journal.store.cancel_child(self.id)

        await step.using(name=f"cancel {self._operation.name}", key=self._operation.key)(cancel)

    async def _resume(self) -> None:
        """Resume a child whose failure had failed the run. Starting a new one would repeat its completed steps."""
        journal = self._run.journal
        try:
            await journal.store.resume_child(self.id)
        except ClientError as error:
            await journal.refresh()  # the child may have been resumed by hand, and have completed
            if self._operation.key in journal.children:
                text = f"the child {self.id} cannot be resumed: {error.message}"
                await journal.write(failed_entry(self._run, self._operation, error, text))


@awaited
async def child(function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Child[R]:
    """Start a workflow or a task exactly once, and return it without waiting for its result.

    Cancelling the run cancels its unfinished children. If the run finishes otherwise, they continue.
    """
    run = current_run()
    if not isinstance(function, TaskFunction):
        raise InvalidOption(f"a child must be registered with @app.workflow or @app.task, not {function!r:.200}")

    task = function.task(*args, **kwargs)
    has_chosen_id = "id" in function._options
    identity = task.id if has_chosen_id else function._signature().normalise(args, kwargs)
    operation = run.operation("child", task.name, function.name, identity)
    entry = await run.receive(EntryRequest(operation, lambda: _start(run, operation, task)))
    if entry.error:
        raise run.causes.add(load_error(entry), [entry.number])
    return Child(run, operation, entry, function.decode_result)


async def _start(run: Run, operation: Operation, task: Task) -> None:
    """Submit the child in one commit with its entry. If the cluster refuses it, record that error instead."""
    try:
        await run.journal.write(run.entry(operation, Kind.CHILD, data=task.id.encode()), tasks=[task])
    except ClientError as error:
        await run.journal.write(failed_entry(run, operation, error, error.message))
