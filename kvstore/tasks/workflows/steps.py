"""Steps: calls whose outcome is recorded, in one commit with their writes to the store."""

import asyncio
import inspect
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, ParamSpec, Self, TypedDict, TypeVar, Unpack, final, overload
from weakref import WeakKeyDictionary

from kvstore.client import tracing
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import ClientError, DuplicateKey, TooManyOperations
from kvstore.client.logs import Logger, log_once
from kvstore.common.task_rules import backoff_ms, retries
from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry, Task
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, CONFLICTS_MAX, Failure
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.django import check_async_connections
from kvstore.tasks.errors import NonRetryable
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.options import task_template
from kvstore.tasks.signature import Signature
from kvstore.tasks.workflows.causes import ReturnedStep
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.entry_request import EntryRequest
from kvstore.tasks.workflows.error_records import dump_error
from kvstore.tasks.workflows.errors import RunStopped, StepFailed, load_error, lost_parts
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.replay import Operation
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.threads import awaited, call_in_thread

P = ParamSpec("P")
R = TypeVar("R")

log = Logger(__name__)

CONFLICT_SECONDS: Final = 0.005  # after each conflict, a step waits up to this much longer before it runs again
_OWN_OPTIONS: Final = ("name", "key", "retry_if", "retry_after")  # the options that steps do not share with tasks

# Signatures are cached, because inspecting a function takes longer than the rest of a short step. The outer key is the
# function, and the inner key says whether it is a bound method.
_signatures: Final[WeakKeyDictionary[Any, dict[bool, Signature]]] = WeakKeyDictionary()


class StepOptions(TypedDict, total=False):
    """The options of `step.using`. A duration is a number of seconds or a `timedelta`."""

    name: str  # the step's name in the journal; the default is the function's qualified name
    key: Any  # data that identifies the step in place of its arguments
    retries: float  # the number of tries after the first, or `math.inf`; the default is 3
    backoff: Duration  # the wait before the first retry, doubled for each further one; the default is 1
    backoff_max: Duration  # the longest wait before a retry; the default is 600
    run_timeout: Duration  # the time limit of one try
    retry_if: Callable[[BaseException], bool]  # whether to retry after this exception; the default is always
    retry_after: Callable[[BaseException], Duration | None]  # the wait after this exception, or None for the backoff


class StepDefaults:
    """What the awaitable and the blocking `step` have in common."""

    def __init__(self, **options: Unpack[StepOptions]) -> None:
        if unknown := options.keys() - StepOptions.__annotations__.keys():
            raise InvalidOption(f"a step has no option {min(unknown)}")
        self._options = options
        others = {option: value for option, value in options.items() if option not in _OWN_OPTIONS}
        self._template = task_template(options.get("name", ""), others)

    def using(self, **options: Unpack[StepOptions]) -> Self:
        """Return a `step` with other options, as in `step.using(retries=10)(charge, 7)`."""
        merged: StepOptions = {**self._options, **options}
        return type(self)(**merged)

    async def _run(self, function: Any, args: Any, kwargs: Any) -> Any:
        run = current_run()
        while isinstance(function, partial):
            args = (*function.args, *args)
            kwargs = {**function.keywords, **kwargs}
            function = function.func

        name = self._template.name or _name_of(function)
        signature = _signature(name, function)
        try:
            identity = self._identity(run, name, function, signature.normalise(args, kwargs))
        except TypeError as error:
            raise InvalidOption(f"cannot identify the step {name}, because {error}; use step.using(key=...)") from None
        operation = run.operation("step", name, name, identity)  # the name is shown, and is also part of the key
        call = partial(function, *args, **kwargs)
        return await _Step(run, operation, call, signature, self._template, self._options).outcome()

    def _identity(self, run: Run, name: str, function: Any, arguments: object) -> str:
        """Return a digest of the step's key or arguments. The module does not count, so a function can be moved.

        Fails the run if another function has made a step with the same name and arguments.
        """
        if "key" in self._options:
            return digest(self._options["key"])
        identity = digest(name, arguments)
        # Only their order would tell such steps apart, and new code may change that order.
        if run.step_functions.setdefault(identity, function) != function:
            problem = f"different functions or objects make the step {name} with equal arguments; give it a key="
            raise run.stop(Failure(problem, is_final=True))
        return identity


@final
class Step(StepDefaults):
    """`await step(function, *args)` calls the function, unless the run has already recorded the outcome of this call.

    What the function writes through `current()` is committed with its result, exactly once. If it raises, it is tried
    again, and its last exception is raised here. A function that is not a coroutine function runs in a thread.
    """

    @overload
    def __call__(
        self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...
    @awaited
    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._run(function, args, kwargs)


step: Final = Step()


def _name_of(function: Any) -> str:
    if isinstance(function, TaskFunction):
        raise InvalidOption(f"{function.name} is a task; start it with child(), or pass an ordinary function to step()")
    if not callable(function):
        raise InvalidOption(f"a step needs a function and its arguments, as in step(charge, 7), not {function!r:.200}")
    name: str = getattr(function, "__qualname__", "<lambda>")
    if name.endswith("<lambda>"):
        raise InvalidOption("a step needs a function with a name; give it one with step.using(name=..., key=...)")
    return name


def _signature(name: str, function: Any) -> Signature:
    inner = getattr(function, "__func__", function)  # a bound method is a new object each time
    cached = _signatures.setdefault(inner, {}) if inspect.isfunction(inner) else {}
    is_bound = inner is not function
    if is_bound not in cached:
        cached[is_bound] = Signature(name, function, kind="step")
    return cached[is_bound]


def decode_or_stop(run: Run, decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode a recorded result. If it no longer fits its annotation, fail the run without running compensation."""
    try:
        return decode(data)
    except ValueError as error:
        raise run.stop(replace(Failure.of(error), is_final=True)) from None


def failed_entry(run: Run, operation: Operation, error: BaseException, text: str) -> JournalEntry:
    return run.entry(operation, Kind.STEP, data=dump_error(error), error=text)


def _warn_of_lost_parts(error: BaseException, entry: JournalEntry) -> None:
    if lost := lost_parts(error, entry):
        log_once(log, "a step's exception arrives without some of its parts", step=entry.name, lost=lost)


@dataclass(slots=True)
class _Step:
    """One call of a step. `outcome` runs in the workflow's branch, and the tries run on the worker's event loop."""

    run: Run
    operation: Operation
    call: "partial[Any]"
    signature: Signature
    template: Task
    options: StepOptions

    async def outcome(self) -> Any:
        """Return the step's result, or raise its error. Each try that the journal has no entry for is run now."""
        run = self.run
        operation = self.operation
        failures: list[int] = []  # the numbers of the RETRY entries
        entry = await run.receive(EntryRequest(operation, partial(self._try, number=1)))
        while entry.kind == Kind.RETRY:
            due_ms = 0  # at once
            if entry.state != CANCELLED:  # an interruption does not count as a failed try
                failures.append(entry.number)
                due_ms = entry.time_ms + entry.wait_ms
            action = partial(self._try, len(failures) + 1)
            entry = await run.receive(
                EntryRequest(operation, action, due_ms=due_ms, reason=f"retry of {operation.name}")
            )

        if entry.error:
            raise run.causes.blame(load_error(entry), [*failures, entry.number])
        run.causes.note_return(ReturnedStep(entry.number, operation.is_handling_error, operation.branch is run.root))

        unknown = run.unknown_result(entry)
        if unknown is not None:  # a dry run has not called the function
            return None if self.signature.returns_none else unknown
        result = decode_or_stop(run, self.signature.decode_result, entry.data)
        if operation.record_number and self.signature.contradicts(result):
            text = "a step's recorded result does not have its return type"
            log_once(log, text, step=operation.name, recorded=type(result).__name__)
        return result

    async def _try(self, number: int) -> None:
        """Call the function, and write an entry for its result or its exception."""
        run = self.run
        journal = self.run.journal
        loop = asyncio.get_running_loop()
        if journal.store.is_dry:
            await journal.write(run.entry(self.operation, Kind.STEP))
            return
        started = loop.time()
        run.step_failures.pop(self.operation.key, None)
        try:
            with tracing.step(self.operation.name, number):
                await self._call_and_commit(number)
            return
        except BaseException as error:
            task = asyncio.current_task()
            if isinstance(error, RunStopped):
                raise
            if task is not None and task.cancelling():
                raise asyncio.CancelledError from error
            failure = Failure.of(error)
            entry = failed_entry(run, self.operation, error, failure.error)
            wait_ms = self._retry_wait(number, error, failure)
            if wait_ms is None:
                _warn_of_lost_parts(error, entry)

        entry.took_ms = round(1000 * (loop.time() - started))
        if wait_ms is not None:  # another try follows, so the exception is not stored
            entry.kind = Kind.RETRY
            entry.data = b""
            entry.wait_ms = wait_ms
            if not failure.is_requested:
                run.step_failures[self.operation.key] = failure

        is_retried_on_request = failure.is_requested and wait_ms is not None
        report = log.info if is_retried_on_request else log.warning
        report("step failed", task=journal.store.id, step=entry.name, attempt=number, exception=failure.traceback)
        await journal.write(entry)

    def _retry_wait(self, number: int, error: BaseException, failure: Failure) -> int | None:
        """Return the milliseconds before the next try, or None if there is none."""
        is_incurable = failure.is_final or isinstance(error, TooManyOperations | DuplicateKey)
        if is_incurable or number > retries(self.template):
            return None
        if "retry_if" in self.options and not self.options["retry_if"](error):
            return None
        delay: Duration | None = failure.delay
        if delay is None and "retry_after" in self.options:
            delay = self.options["retry_after"](error)
        if delay is not None:
            return duration_ms("after", delay)

        options = Task(id=self._idempotency_key())  # the id seeds the jitter
        options.MergeFrom(self.template)
        return backoff_ms(options, number)

    async def _call_and_commit(self, number: int) -> None:
        """Call the function, and commit its writes with its entry. Repeat both after a conflict with another write."""
        journal = self.run.journal
        loop = asyncio.get_running_loop()
        last_conditions = None
        for conflicts in range(1, CONFLICTS_MAX + 1):
            started = loop.time()
            attempt = journal.store.new_attempt(self.operation.name, number)
            attempt.idempotency_key = self._idempotency_key()
            entry = self.run.entry(self.operation, Kind.STEP, data=await self._call(attempt))
            entry.took_ms = round(1000 * (loop.time() - started))
            txn = attempt.request()
            if await journal.write(entry, txn, attempt.tasks):
                return
            # A condition was false. The next call reads newer values, so it does not use up a retry. But if the
            # conditions are the same as last time, calling the function again would not help.
            if txn is None or list(txn.compare) == last_conditions:
                break
            last_conditions = list(txn.compare)
            await asyncio.sleep(random.uniform(0, CONFLICT_SECONDS * conflicts))
        raise StepFailed(CONDITION_FALSE)

    async def _call(self, attempt: Attempt) -> bytes:
        """Call the function within its time limit, and return its encoded result."""
        running.set(attempt)
        seconds = self.template.run_timeout_ms / 1000
        limit = asyncio.timeout(seconds) if seconds else None

        def cancel_thread() -> bool:
            """Tell the thread that it is cancelled, and return whether to wait for its end."""
            attempt.is_cancelled = True
            has_timed_out = limit is not None and limit.expired()
            return not has_timed_out and not self.run.is_closed

        try:
            async with limit or nullcontext():
                is_async = inspect.iscoroutinefunction(self.call.func)
                result = self.call() if is_async else await call_in_thread(self.call, cancel_thread)
                if is_async or inspect.isawaitable(result):
                    check_async_connections()
                    result = await result
        except BaseException as error:
            attempt.is_cancelled = True  # a thread cannot be interrupted, but may poll this
            if limit is not None and limit.expired():
                raise TimeoutError(f"the step took longer than {seconds:g} s") from error
            raise
        try:
            return self.signature.encode_result(result)
        except ClientError as error:
            raise NonRetryable(error.message) from None  # another try would only repeat the step's effects

    def _idempotency_key(self) -> str:
        return digest(self.run.journal.store.id, self.run.journal.serial, self.operation.key)
