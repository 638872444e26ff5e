"""Runs an agent's model requests and tool calls as the steps of a workflow. Pydantic AI makes three calls:

1. `StepBackend.bind` attaches a `_StepKey` to an operation.
2. `_StepKey.project` returns the key under which one call of that operation is recorded.
3. `StepBackend.execute` makes the call as a step. When the workflow is replayed, the step returns its recorded result.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai import durable_exec as durable

from kvstore.client.logs import Logger, log_once
from kvstore.contrib.pydantic_ai.fingerprints import deps_fingerprint
from kvstore.contrib.pydantic_ai.keys import step_key
from kvstore.tasks import current
from kvstore.tasks.workflows.step_attempt import StepAttempt

log = Logger("kvstore.contrib.pydantic_ai")

_FAILURE_KINDS: Final = ("model_retry", "validation_error", "tool_failed")

# Carries the agent's context and the operation's role from call 2 to call 3, to which Pydantic AI passes neither.
_step_context: Final[ContextVar[tuple[RunContext[Any], str]]] = ContextVar("kvstore agent run")


class StepBackend(durable.JournalCallableOperationBackend[Any]):
    """Runs each of Pydantic AI's durable operations, which it calls *units*, as a step."""

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> durable.BoundDurableOperation[Any, Any, Any]:
        return super().bind(replace(operation, cache_identity=_StepKey(operation)))

    async def execute(
        self, *, name: str, body: Callable[[], Awaitable[object]], cache_key: object, config: Any, **_: object
    ) -> object:
        """Run `body` as a step, under the key from `_StepKey`."""
        step = config  # `workflows.step` with the user's options
        ctx, role = _step_context.get()

        async def unit() -> Any:
            deps_before = deps_fingerprint(ctx.deps)
            result = await body()
            _warn_of_changed_deps(name, ctx.deps, deps_before)
            if role == "tool":
                _discard_writes_of_failed_tool(result)
            return result

        return await step.using(name=name, key=cache_key)(unit)


class _StepKey(durable.CacheIdentity[Any]):
    """The hook that Pydantic AI calls for a unit's key, before it executes the unit."""

    def __init__(self, operation: durable.DurableOperation[Any, Any, Any]) -> None:
        self._operation = operation

    def project(self, params: Any) -> tuple[object, ...]:
        # The name of the context's field depends on the kind of operation.
        ctx: RunContext[Any] = params.ctx if hasattr(params, "ctx") else params.run_context
        _step_context.set((ctx, self._operation.config_role))
        return step_key(ctx, self._operation, params)


def _warn_of_changed_deps(step_name: str, deps: object, fingerprint_before: object) -> None:
    """This is no error, since the tool has had its effect, and another run may have changed data that they share."""
    if deps_fingerprint(deps) != fingerprint_before:
        log_once(log, "a step has changed deps, which a replay will not do; return the data", step=step_name)


def _discard_writes_of_failed_tool(result: object) -> None:
    """Pydantic AI turns a tool's exception into a result for the model, with which the writes would commit."""
    attempt = current()
    assert isinstance(attempt, StepAttempt)
    if isinstance(result, dict) and result.get("kind") in _FAILURE_KINDS:
        attempt._discard()
