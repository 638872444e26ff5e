"""Makes Pydantic AI's agents durable: in a workflow, each model request, tool call and durable operation is a step.

After an interruption, a workflow is *replayed*: its code runs again, and each step that has finished returns its
recorded result. A step finds that result by its key, so the key must be the same in every replay.

One *workflow run* may contain several *agent runs*, one for each call of `agent.run`.

This module needs the extra `pydantic-ai`.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

from pydantic_ai import RunContext, UserError
from pydantic_ai import durable_exec as durable
from pydantic_ai.tools import AgentDepsT

from kvstore.client.durations import duration_ms
from kvstore.client.logs import Logger, log_once
from kvstore.common.task_rules import BACKOFF_MAX_MS
from kvstore.contrib.pydantic_ai.fingerprints import deps_fingerprint
from kvstore.contrib.pydantic_ai.keys import assign_agent_run_key, step_key
from kvstore.tasks import current, workflows
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.run import current_run

__all__ = ["KvstoreDurability"]

log = Logger(__name__)

# The context of the agent run whose step is being called. Pydantic AI passes it only to `_StepKey.project`, which
# leaves it here for `_Steps.execute`.
_step_context: Final[ContextVar[RunContext[Any]]] = ContextVar("kvstore agent run")


class KvstoreDurability(durable.BaseDurabilityCapability[AgentDepsT]):
    """A capability that records an agent's work as the steps of the calling workflow. Elsewhere it has no effect.

    steps: the options of these steps, such as `{"retries": 10}`.
    options: `name`, `models` and `event_stream_handler`, as for Pydantic AI's own durability capabilities.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="kvstore",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: UserError(f"the result of a step must be JSON data: {error}"),
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),  # they would not be recorded
        cancellation_error_types=(workflows.Cancelled,),
    )

    def __init__(self, *, steps: workflows.StepOptions | None = None, **options: Any) -> None:
        super().__init__(**options)
        steps = steps or {}
        defaults = workflows.StepOptions(
            retry_if=lambda error: not durable.is_non_retryable(error),
            retry_after=partial(durable.model_error_retry_after, maximum=_backoff_max_seconds(steps)),
        )
        self._step = workflows.step.using(**defaults | steps)

    @property
    def in_durable_context(self) -> bool:
        return workflows.in_workflow()

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        step = self._step
        config = durable.RoleBasedOperationConfig(model=step, event=step, capability=step, tool=step)
        return _Steps(agent_name=self.name, default_model_id=self.default_model_id, config=config)

    def get_default_run_id(self) -> str | None:
        if not self.in_durable_context:
            return None
        workflow_run = current_run()
        journal = workflow_run.journal
        occurrence = workflow_run.key("agent run id", self.name)  # differs for each call, but not between replays
        return digest(journal.store.id, journal.serial, occurrence)

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def for_run(self, ctx: RunContext[AgentDepsT]) -> Self:
        if self.in_durable_context:
            # An agent run is identified by its inputs, and among equal ones by its order. Fix that now: by the first
            # step, a tool may have changed the dependencies, and threads may have reordered the agent runs.
            assign_agent_run_key(ctx)
        return self

    async def durable_sleep(self, seconds: float) -> None:
        await workflows.sleep(max(seconds, 0), name="model poll")


class _Steps(durable.JournalCallableOperationBackend[Any]):
    """Runs each of Pydantic AI's durable operations, which it calls *units*, as a step."""

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> durable.BoundDurableOperation[Any, Any, Any]:
        return super().bind(replace(operation, cache_identity=_StepKey(operation)))

    async def execute(
        self, *, name: str, body: Callable[[], Awaitable[object]], cache_key: object, config: Any, **_: object
    ) -> object:
        """Run `body` as a step, under the key from `_StepKey`."""
        step = config  # `workflows.step` with the user's options
        ctx = _step_context.get()

        async def unit() -> Any:
            deps_before = deps_fingerprint(ctx.deps)
            result = await body()
            _warn_of_changed_deps(name, ctx.deps, deps_before)
            _warn_of_writes_before_retry(name, result)
            return result

        return await step.using(name=name, key=cache_key)(unit)


class _StepKey(durable.CacheIdentity[Any]):
    """The hook that Pydantic AI calls for a unit's key, before it executes the unit."""

    def __init__(self, operation: durable.DurableOperation[Any, Any, Any]) -> None:
        self._operation = operation

    def project(self, params: Any) -> tuple[object, ...]:
        ctx: RunContext[Any] = params.ctx if hasattr(params, "ctx") else params.run_context
        _step_context.set(ctx)
        return step_key(ctx, self._operation, params)


def _backoff_max_seconds(options: workflows.StepOptions) -> float:
    if backoff_max := options.get("backoff_max"):
        return duration_ms("backoff_max", backoff_max) / 1000
    return BACKOFF_MAX_MS / 1000


def _warn_of_changed_deps(step_name: str, deps: object, fingerprint_before: object) -> None:
    if deps_fingerprint(deps) != fingerprint_before:
        log_once(log, "a step has changed deps, which a replay will not do; return the data", step=step_name)


def _warn_of_writes_before_retry(step_name: str, result: object) -> None:
    is_retry = isinstance(result, dict) and result.get("kind") == "model_retry"
    if is_retry and (current().operations or current().tasks):
        log_once(log, "a tool's writes commit although it has raised ModelRetry; raise it first", step=step_name)
