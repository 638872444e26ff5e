"""Children: workflows or ordinary tasks that a run starts. A child has two entries in the run's journal:

    shipment = await child(ship, 7)    # the run commits a CHILD entry together with the new task
    await shipment.result()            # the cluster appends a CHILD_END entry, under the same key, with the outcome

A replay finds these entries, and so neither starts the child again nor waits for it again.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast, final

from kvstore.client import txn
from kvstore.client.durations import ChangedData, Duration, InvalidOption, duration_ms
from kvstore.client.errors import ClientError
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, JournalEntry, Task
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import current
from kvstore.tasks.errors import TaskCancelled, TaskFailed
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.engine.step_call import decode_or_stop, failed_entry
from kvstore.tasks.workflows.errors import load_error
from kvstore.tasks.workflows.identity import Arguments
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.steps import step
from kvstore.tasks.workflows.sync_bridge import awaited


@final
class Child[R]:
    """A task that the run has started."""

    def __init__(self, run: Run, operation: Operation, started: JournalEntry, decode: Callable[[bytes], Any]) -> None:
        self.id = started.data.decode()  # the task's id
        self._run = run
        self._start = operation  # the call of `child` that has started the task
        self._decode = decode
        self._outcome_entry: JournalEntry | None = None
        self._outcome_lock = asyncio.Lock()  # the entry is delivered once, but several asyncio tasks may ask for it

    @property
    def _is_unfinished(self) -> bool:
        return self._start.key in self._run.journal.index.children

    @awaited
    async def result(self, timeout: Duration | None = None) -> R:
        """Wait for the child's result, without holding a worker. Raises `TaskFailed` or `TaskCancelled`.

        timeout: raise `TimeoutError` if the child has not finished in this time. The child goes on.
        """
        seconds = None if timeout is None else max(duration_ms("timeout", timeout), 1) / 1000
        async with asyncio.timeout(seconds):
            outcome = await self._wait_for_outcome()
        if outcome.state == DONE:
            return cast(R, decode_or_stop(self._run, self._decode, outcome.data))
        error = TaskCancelled(self.id) if outcome.state == CANCELLED else TaskFailed(outcome.error)
        raise self._run.causes.blame(error, entry_numbers=[outcome.number])

    async def _wait_for_outcome(self) -> JournalEntry:
        async with self._outcome_lock:
            if self._outcome_entry is None:
                self._outcome_entry = await self._run.receive(self._outcome_request())
            return self._outcome_entry

    def _outcome_request(self) -> EntryRequest:
        run = self._run
        # The wait shares the key of the start. It writes no entry of its own, so it has no record.
        wait = replace(self._start, kind="result", branch=run.loop.branches.current(), record_number=0)
        was_run_resumed_after_failure = self._start.key in run.journal.index.retried_keys
        action = self._resume if was_run_resumed_after_failure else None
        return EntryRequest(wait, action, reason=f"child {self._start.name}", is_wait=True)

    @awaited
    async def signal(self, name: str, value: object = None, *, kind: Any = None) -> None:
        """Send a signal to the child, exactly once. The arguments and errors are those of `Handle.signal`."""
        refusal = None
        try:
            signal = _without_stopping(partial(txn.signal, self.id, name, value, kind=kind))
            signal.is_exact = True  # the id comes from the cluster, and needs no look-up
        except ChangedData as error:
            refusal = error

        async def send() -> None:
            if refusal is not None:  # only now, since a signal that the journal has must replay
                raise refusal
            current()._append(signal)  # the signal is committed together with the step's entry

        signal_step = step.using(name=f"signal {name} to {self._start.name}", key=self._start.key, retries=0)
        await signal_step(send)

    @awaited
    async def cancel(self) -> None:
        """Cancel the child, unless it has finished. `result` waits until it has stopped."""

        async def cancel() -> None:
            if self._is_unfinished:
                await self._run.journal.store.cancel_child(self.id)

        cancel_step = step.using(name=f"cancel {self._start.name}", key=self._start.key)
        await cancel_step(cancel)

    async def _resume(self) -> None:
        """Resume a child whose failure had failed the run. Starting a new one would repeat its completed steps."""
        journal = self._run.journal
        try:
            await journal.store.resume_child(self.id)
        except ClientError as error:
            await journal.refresh()  # the child may have been resumed by hand, and have completed
            if self._is_unfinished:
                text = f"the child {self.id} cannot be resumed: {error.message}"
                await journal.write(failed_entry(self._run, self._start, error, text))


@awaited
async def child[**P, R](function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Child[R]:
    """Start a workflow or a task exactly once, and return it without waiting for its result.

    Cancelling the run cancels its unfinished children. If the run finishes otherwise, they continue.
    """
    run = current_run()
    if not isinstance(function, TaskFunction):
        raise InvalidOption(f"a child must be registered with @app.workflow or @app.task, not {function!r:.200}")

    refusal = None
    try:
        task = _without_stopping(lambda: function.task(*args, **kwargs))
    except ChangedData as error:  # it stops the run only for a new child, since a recorded one must replay
        refusal = error
        task = function._task_with(b"")
    # A replay recognises the call by the child's id, or by its arguments if that id is random.
    identity: object
    if "id" in function._options:
        identity = task.id
        arguments = Arguments((), {"the id": task.id})
    else:
        signature = function._signature()
        identity = normalised = signature.normalise(args, kwargs)
        arguments = Arguments(*normalised, partial(signature.positional_names, *normalised))
    operation = run.begin_call("child", task.name, [function.name, identity], arguments)
    entry = await run.receive(EntryRequest(operation, lambda: _submit(run, operation, task, refusal)))
    if entry.error:
        raise run.causes.blame(load_error(entry), entry_numbers=[entry.number])
    run.note_effect(operation, entry)
    return Child(run, operation, entry, function.decode_result)


def _without_stopping[R](build: Callable[[], R]) -> R:
    """Build a task or a signal. Changed data raises here, so that the caller can look at the journal first."""
    token = txn._on_changed_data.set(None)
    try:
        return build()
    finally:
        txn._on_changed_data.reset(token)


async def _submit(run: Run, operation: Operation, task: Task, refusal: ChangedData | None) -> None:
    """Submit the child in one commit with its entry. If the cluster refuses it, record that error instead."""
    if refusal is not None:
        raise run.stop(Failure.of(refusal))
    try:
        await run.journal.write(run.make_entry(operation, Kind.CHILD, data=task.id.encode()), tasks=[task])
    except ClientError as error:
        await run.journal.write(failed_entry(run, operation, error, error.message))
