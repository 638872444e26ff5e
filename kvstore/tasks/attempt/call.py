"""Calls a task function inside its hooks, on the event loop, in a thread or in a child process."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from kvstore.client.calls.context import on_rate_limit
from kvstore.tasks.app import App
from kvstore.tasks.attempt.group_results import GroupResult, decode_results
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success
from kvstore.tasks.attempt.pending_cancellation import DropPendingCancellation
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.django import check_async_connections, fresh_connections
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.hooks import around, around_async
from kvstore.tasks.signature import InvalidPayload


@dataclass(slots=True)
class FunctionCall:
    """One call of a task function. Running it never raises: any exception, even `SystemExit`, becomes a `Failure`."""

    app: App
    function: TaskFunction[..., Any]
    attempt: Attempt
    payload: bytes
    results: Sequence[GroupResult]  # for the final task of a group: the results of the other tasks
    context: Context | None = None  # the context variables inside the task hooks, for the outcome hooks
    is_result_invalid: bool = False  # kept here, because a hook may replace the exception of `_encode`
    are_arguments_invalid: bool = False
    arguments: tuple[list[Any], dict[str, Any]] | None = None  # set once they are decoded

    def run(self) -> Outcome:
        """Call an ordinary function."""
        running.set(self.attempt)
        on_rate_limit.set(self.attempt._on_outage)
        hooks = self.app.hooks.for_attempt()
        try:
            hook_scope = around(hooks, self.function, self.attempt) if hooks else nullcontext()
            with fresh_connections(), hook_scope:
                if hooks:
                    self.context = copy_context()
                encoded = self._encode(self._call())
            return Success(encoded, self.attempt.request(), self.attempt.tasks)
        except BaseException as error:
            return self._failure(error)
        finally:
            self.attempt._close()

    async def run_async(self) -> Outcome:
        """Call a coroutine function. A workflow sets `attempt._failure` to replace its function's outcome."""
        attempt = self.attempt
        attempt._payload = self.payload
        running.set(attempt)
        on_rate_limit.set(attempt._on_outage)
        hooks = self.app.hooks.for_attempt()
        try:
            check_async_connections()
            hook_scope = around_async(hooks, self.function, attempt) if hooks else nullcontext()
            async with hook_scope, DropPendingCancellation():
                if hooks:
                    self.context = copy_context()
                result = await self._limited(self._bind_arguments())
                encoded = self._encode(result)

            if attempt._failure is not None:
                return attempt._failure
            return Success(encoded, attempt.request(), attempt.tasks, attempt._received_signals)
        except BaseException as error:
            return attempt._failure or self._failure(error)
        finally:
            # The function of a suspended run has not ended, and may stay in the worker's memory.
            if attempt._failure is None or attempt._failure.suspension is None:
                attempt._close()

    def _call(self) -> object:
        function = self._bind_arguments()
        limit = self.attempt._time_limit
        result = function() if limit is None else limit.run(function)
        if result is not None and asyncio.iscoroutine(result):  # a decorator has hidden the `async def`
            return asyncio.run(self._limited(lambda: result))
        return result

    def _limited(self, function: Callable[[], Any]) -> Any:
        """Return the function's coroutine, within the time limit if there is one."""
        limit = self.attempt._time_limit
        return function() if limit is None else limit.run_async(function)

    def _encode(self, result: object) -> bytes:
        """Encode the function's result. If that fails, set `is_result_invalid` and raise."""
        try:
            return self.function.encode_result(result)
        except TypeError, ValueError:
            self.is_result_invalid = True
            raise

    def _failure(self, error: BaseException) -> Failure:
        failure = Failure.of(error)
        if self.is_result_invalid and not failure.is_requested:
            return replace(failure, is_final=True)  # a retry would only repeat the function's effects
        if self.are_arguments_invalid:
            is_unfit = not isinstance(error, InvalidPayload)  # other code may accept it, now or in a retry
            return replace(failure, is_final=not is_unfit, is_unfit=is_unfit, is_astray=self.function._is_workflow)
        # Only binding tells this from an error of the function itself. It is too slow to do before each call.
        if self.arguments is not None:
            return replace(failure, is_unfit=bool(self.function._signature().mismatch(*self.arguments)))
        return failure

    def _bind_arguments(self) -> Callable[[], Any]:
        """Decode the task's input, and return its function with the arguments filled in."""
        if self.results:
            self.attempt.results = decode_results(self.app, self.results)
        try:
            args, kwargs = self.function.decode_arguments(self.payload)
        except ValueError:
            self.are_arguments_invalid = True
            raise
        self.arguments = args, kwargs
        return partial(self.function.function, *args, **kwargs)
