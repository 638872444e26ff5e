"""Carries out one call of a workflow's step: tries its function, and records each try in the run's journal.

    1  RETRY charge, wait_ms=1000    the first try has raised
    2  STEP charge                   the second has returned; a last try that raises also gets a STEP entry

The workflow learns the outcome only from these entries, so a replay that finds them does not call the function.

A try may call the function several times, if its writes conflict with others. Each call gets its own `Attempt`, the
object that `current()` returns in the function and that collects those writes.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from kvstore.client import tracing
from kvstore.client.durations import ChangedData, Duration, duration_ms
from kvstore.client.errors import ClientError, DuplicateKey, TooManyOperations, VersionConflict
from kvstore.client.logs import Logger, log_once
from kvstore.common.queues.task_rules import backoff_ms, retries
from kvstore.common.transactions import conditions_of
from kvstore.pb.tasks_pb2 import CANCELLED, WAITING, JournalEntry, Task
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, CONFLICTS_MAX, Failure, leaves
from kvstore.tasks.errors import NonRetryable
from kvstore.tasks.signature import Signature
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.moved_errors import with_current_modules
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.engine.step_function import call_step_function
from kvstore.tasks.workflows.engine.taken_keys import record_taken_key
from kvstore.tasks.workflows.error_records import dump_error
from kvstore.tasks.workflows.errors import RunStopped, StepFailed, load_error, lost_parts
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import Run

log = Logger(__name__)

CONFLICT_SECONDS: Final = 0.005  # after each conflict, a step waits up to this much longer before it runs again


@dataclass(slots=True)
class StepCall:
    """`outcome` is awaited by the workflow's function, and the tries run on the worker's event loop."""

    run: Run
    operation: Operation  # identifies this call in the journal
    function: partial[Any]  # with its arguments
    signature: Signature
    template: Task  # the parsed options that steps share with tasks
    options: Mapping[str, Any]  # the `StepOptions`
    grace: float | None  # the option of that name, in seconds

    async def outcome(self) -> Any:
        """Return the step's result, or raise its error. Each try that the journal has no entry for is run now."""
        run = self.run
        operation = self.operation
        failed_entry_numbers: list[int] = []
        try_number = 1
        entry = await run.receive(EntryRequest(operation, partial(self._try, try_number)))
        while entry.kind == Kind.RETRY:
            due_ms = 0  # at once
            if entry.state != CANCELLED:
                failed_entry_numbers.append(entry.number)
                due_ms = entry.time_ms + entry.wait_ms
            if entry.state not in (CANCELLED, WAITING):  # an interruption, by the function or the worker, is no try
                try_number += 1
            next_try = partial(self._try, try_number)
            request = EntryRequest(operation, next_try, due_ms=due_ms, reason=f"retry of {operation.name}")
            entry = await run.receive(request)

        # If the run fails and is resumed, `causes` tells which steps to try again.
        if not entry.error or operation.is_handling_error:
            run.note_effect(operation, entry)
        if entry.error:
            raise run.causes.blame(_recorded_error(entry), [*failed_entry_numbers, entry.number])
        return self._decode_result(entry)

    def _decode_result(self, entry: JournalEntry) -> Any:
        result = decode_or_stop(self.run, self.signature.decode_result, entry.data)
        if self.operation.has_record and self.signature.contradicts(result):
            text = "a step's recorded result does not have its return type"
            log_once(log, text, step=self.operation.name, recorded=type(result).__name__)
        return result

    async def _try(self, try_number: int) -> None:
        """Call the function, and write an entry for its result or its exception."""
        journal = self.run.journal
        started = asyncio.get_running_loop().time()
        self.run.step_failures.pop(self.operation.key, None)
        try:
            with tracing.step(self.operation.name, try_number):
                await self._call_and_commit(try_number)
            return  # the entry of a success is part of the commit
        except RunStopped:
            raise
        except BaseException as error:
            if self._is_interrupted(error):  # an interruption is not a failure
                raise asyncio.CancelledError from error
            if any(isinstance(leaf, ChangedData) for leaf in leaves(error)):
                raise self.run.stop(Failure.of(error)) from None  # a handler would undo work that is good
            failure_entry = self._report_failure(error, try_number, started)
        await journal.write(failure_entry)

    def _is_interrupted(self, error: BaseException) -> bool:
        """`cancelling` alone does not tell, since the step's own code may have cancelled its task and gone on."""
        task = asyncio.current_task()
        if task is None or not task.cancelling():
            return False
        return isinstance(error, asyncio.CancelledError) or task in self.run.actions.interrupted or self.run.is_closed

    def _report_failure(self, error: BaseException, try_number: int, started: float) -> JournalEntry:
        """Log a failed try, and return its entry: RETRY if another try follows, or else STEP with the exception."""
        run = self.run
        failure = Failure.of(error)
        entry = failed_entry(run, self.operation, error, failure.error)
        wait_ms = self._retry_wait_ms(error, failure, try_number)
        if wait_ms is None:
            _warn_of_lost_parts(error, entry)
        else:
            entry.kind = Kind.RETRY
            entry.wait_ms = wait_ms
            entry.data = b""  # only the last try's exception is stored
            if not failure.is_requested:  # a retry that the step itself has asked for is no error to show
                run.step_failures[self.operation.key] = failure
        entry.took_ms = round(1000 * (asyncio.get_running_loop().time() - started))

        is_retried_on_request = failure.is_requested and entry.kind == Kind.RETRY
        report = log.info if is_retried_on_request else log.warning
        run_id = run.journal.store.id
        report("step failed", task=run_id, step=entry.name, attempt=try_number, exception=failure.traceback)
        return entry

    def _retry_wait_ms(self, error: BaseException, failure: Failure, try_number: int) -> int | None:
        """Return the wait before the next try, or None if there is no further try."""
        is_incurable = failure.is_final or isinstance(error, TooManyOperations | DuplicateKey)
        if is_incurable or try_number > retries(self.template):
            return None
        if "retry_if" in self.options and not self.options["retry_if"](error):
            return None

        delay: Duration | None = failure.delay
        if delay is None and "retry_after" in self.options:
            delay = self.options["retry_after"](error)
        if delay is not None:
            return duration_ms("after", delay)

        # A step backs off by the same rule as a task with its options. The id seeds the jitter.
        task = Task(id=self._idempotency_key())
        task.MergeFrom(self.template)
        return backoff_ms(task, try_number)

    async def _call_and_commit(self, try_number: int) -> None:
        """Call the function, and commit its writes with its entry. Repeat both after a conflict with another write."""
        journal = self.run.journal
        loop = asyncio.get_running_loop()
        last_conditions = None
        for call_number in range(1, CONFLICTS_MAX + 1):
            started = loop.time()
            attempt = journal.store.new_attempt(self.operation.name, try_number)
            attempt.idempotency_key = self._idempotency_key()
            attempt._record_key = partial(record_taken_key, self.run, self.operation.key, loop)
            result = await call_step_function(
                self.run, self.function, attempt, self.template.run_timeout_ms, self.grace
            )

            entry = self.run.make_entry(self.operation, Kind.STEP, data=self._encode_result(result))
            entry.took_ms = round(1000 * (loop.time() - started))
            txn = attempt.request()
            try:
                if await journal.write(entry, txn, attempt.tasks):
                    return
            except VersionConflict:
                if conditions_of(txn) == last_conditions:
                    raise

            # A condition was false. The next call reads newer values, so it does not use up a retry. But if the
            # conditions are the same as last time, calling the function again would not help.
            if txn is None or conditions_of(txn) == last_conditions:
                break
            last_conditions = conditions_of(txn)
            await asyncio.sleep(random.uniform(0, CONFLICT_SECONDS * call_number))
        raise StepFailed(CONDITION_FALSE)

    def _encode_result(self, result: object) -> bytes:
        try:
            return self.signature.encode_result(result)
        except ClientError as error:
            raise NonRetryable(error.message) from None  # another try would only repeat the step's effects

    def _idempotency_key(self) -> str:
        return digest(self.run.journal.store.id, self.run.journal.serial, self.operation.key)


def decode_or_stop(run: Run, decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode a recorded result. If it no longer fits its annotation, fail the run without running compensation."""
    try:
        return decode(data)
    except ValueError as error:
        raise run.stop(replace(Failure.of(error), is_final=True, is_astray=True)) from None


def failed_entry(run: Run, operation: Operation, error: BaseException, text: str) -> JournalEntry:
    return run.make_entry(operation, Kind.STEP, data=dump_error(error), error=text)


def _recorded_error(entry: JournalEntry) -> Exception:
    return load_error(JournalEntry(name=entry.name, error=entry.error, data=with_current_modules(entry.data)))


def _warn_of_lost_parts(error: BaseException, entry: JournalEntry) -> None:
    if lost := lost_parts(error, entry):
        log_once(log, "a step's exception arrives without some of its parts", step=entry.name, lost=lost)
