"""The future on which an operation of a workflow, such as a step or a sleep, waits for its next journal entry.

`await step(charge)` makes a request whose *action* calls `charge` and writes a STEP entry. That entry completes the
request. In a replay the journal already has the entry, so the action never starts.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, TypeAlias, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.journal.journal import signal_slot

Action: TypeAlias = Callable[[], Coroutine[Any, Any, object]]


@final
class EntryRequest(asyncio.Future[JournalEntry]):
    """An operation's request for its next entry, or for a signal.

    action: writes the entry, if the journal does not have it.
    signal: the name of the signal that it accepts, or "" for none.
    due_ms: the cluster's time at which the action starts, or 0 for at once. For a wait with a timeout, the action
        writes the TIMEOUT entry, so a signal after this time is too late.
    reason: the text that a suspended run shows for this request, such as "retry of charge".
    is_wait: the operation only waits, as a sleep does. A run that ends or is cancelled may abandon it.
    """

    def __init__(
        self,
        operation: Operation,
        action: Action | None = None,
        *,
        signal: str = "",
        due_ms: int = 0,
        reason: str = "",
        is_wait: bool = False,
    ) -> None:
        super().__init__()
        self.operation = operation
        self.action = action
        self.signal = signal
        self.due_ms = due_ms
        self.reason = reason
        self.is_wait = is_wait

        self.task: asyncio.Task[object] | None = None  # runs the action
        self.started_at = 0.0  # when that task was created, by the clock of the worker's event loop
        self.context = copy_context()  # the caller's context variables, for the action
        self.attempt_context = operation.branch.attempt_context  # the context variables that the worker had set

        # The run sets this callback for a step, which must be stopped. Other requests are simply cancelled.
        self.interrupt: Callable[[EntryRequest], None] | None = None
        self.is_interrupted = False
        self._cancel_message: object = None

    @property
    def slots(self) -> tuple[str, ...]:
        """Where this request's entry may arrive. A *slot* is one of the journal's queues of undelivered entries."""
        if self.signal:
            return self.operation.key, signal_slot(self.signal)
        return (self.operation.key,)

    @property
    def is_effect(self) -> bool:
        """Whether the action runs a step or starts a child. After an interruption, it only writes an entry."""
        return self.operation.has_effect and not self.is_interrupted

    @property
    def is_running_step(self) -> bool:
        return self.operation.kind == "step" and self.task is not None and not self.task.done()

    def cancel(self, msg: object = None) -> bool:
        """Cancel the request, or interrupt its step.

        An interrupted step still gets an entry, and its caller sees `CancelledError` only when that entry arrives.
        So the cancellation takes effect at the same point in every replay.
        """
        if self.interrupt is None or self.done():
            return super().cancel(msg)
        if not self.is_interrupted:
            self.is_interrupted = True
            self._cancel_message = msg
            self.interrupt(self)
        return True

    def accepts(self, entry: JournalEntry) -> bool:
        """Whether the request takes this entry from one of its slots. While open, it refuses only a late signal."""
        if self.done():
            return False
        has_deadline = self.due_ms > 0
        if has_deadline and entry.kind == Kind.SIGNAL:
            return entry.time_ms <= self.due_ms
        return True

    def complete(self, entry: JournalEntry) -> None:
        if self.is_interrupted:
            super().cancel(self._cancel_message)
        else:
            self.set_result(entry)
