"""Makes Pydantic AI's agents durable: in a workflow, each model request, tool call and durable operation is a step.

After an interruption, a workflow is *replayed*: its code runs again, and each step that has finished returns its
recorded result. A step finds that result by its key, so the key must be the same in every replay. Most of this module
derives such keys, leaving out what differs between replays, such as timestamps and open connections.

One *workflow run* may contain several *agent runs*, one for each call of `agent.run`.

This module needs the extra `pydantic-ai`.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import fields, is_dataclass, replace
from functools import partial
from typing import Any, Final, Self
from weakref import WeakKeyDictionary

from pydantic import BaseModel
from pydantic_ai import RunContext, UserError
from pydantic_ai import durable_exec as durable
from pydantic_ai.messages import ModelRequest, ModelResponse, SystemPromptPart, ToolCallPart, ToolReturnPart
from pydantic_ai.tools import AgentDepsT

from kvstore.client.durations import duration_ms
from kvstore.client.logs import Logger, log_once
from kvstore.common.task_rules import BACKOFF_MAX_MS
from kvstore.tasks import current, workflows
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.run import Run, current_run

__all__ = ["KvstoreDurability"]

log = Logger(__name__)

# These types, and these fields of Pydantic AI's classes, may differ between replays. Instructions often hold the date.
_VOLATILE_TYPES: Final = (RunContext, durable.ModelRequestContextProjection, SystemPromptPart)
_VOLATILE_FIELDS: Final = ("timestamp", "duration", "run_id", "conversation_id", "tool_call_id", "instructions")

# For each workflow run: the keys of its agent runs, by Pydantic AI's `run_id`.
_agent_run_keys: Final[WeakKeyDictionary[Run, dict[str | None, str]]] = WeakKeyDictionary()
# The context of the agent run whose step is being called.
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
        backoff_max = steps.get("backoff_max") or BACKOFF_MAX_MS / 1000
        backoff_max_seconds = duration_ms("backoff_max", backoff_max) / 1000
        defaults = workflows.StepOptions(
            retry_if=lambda error: not durable.is_non_retryable(error),
            retry_after=partial(durable.model_error_retry_after, maximum=backoff_max_seconds),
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
        return digest(
            workflow_run.journal.store.id, workflow_run.journal.serial, workflow_run.key("agent run id", self.name)
        )

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def for_run(self, ctx: RunContext[AgentDepsT]) -> Self:
        if self.in_durable_context:
            # Assign the key now, and not at the first step. By then, a tool may have changed the dependencies, which
            # are a part of the key. Threads may also have reordered agent runs with equal inputs, whose keys depend on
            # their order.
            _assign_agent_run_key(ctx)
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
        """Run `body` as a step. `config` is the `step` with its options, and `cache_key` comes from `_StepKey`."""
        ctx = _step_context.get()

        async def unit() -> Any:
            before = _deps_data(ctx.deps)
            result = await body()
            if _deps_data(ctx.deps) != before:
                log_once(log, "a step has changed deps, which a replay will not do; return the data", step=name)
            is_retry = isinstance(result, dict) and result.get("kind") == "model_retry"
            if is_retry and (current().operations or current().tasks):
                log_once(log, "a tool's writes commit although it has raised ModelRetry; raise it first", step=name)
            return result

        return await config.using(name=name, key=cache_key)(unit)


class _StepKey(durable.CacheIdentity[Any]):
    """Identifies a unit by its agent run, the tool calls and results so far, and the tool call that it belongs to."""

    def __init__(self, operation: durable.DurableOperation[Any, Any, Any]) -> None:
        self._operation = operation

    def project(self, params: Any) -> tuple[object, ...]:
        """Return the step's key. Also sets `_step_context` for `_Steps.execute`, which is not given the context."""
        ctx: RunContext[Any] = params.ctx if hasattr(params, "ctx") else params.run_context
        _step_context.set(ctx)
        known_keys = _agent_run_keys.get(current_run(), {})
        agent_run_key = known_keys.get(ctx.run_id) or _assign_agent_run_key(ctx)

        parts = [part for message in ctx.messages for part in message.parts]
        calls = [part for part in parts if isinstance(part, ToolCallPart | ToolReturnPart)]
        # The arguments of a model request or a tool call are left out. The rest of the key already determines them,
        # and validation fills in defaults that may differ in a replay.
        arguments: object = ()
        if self._operation.config_role in ("capability", "event"):
            arguments = self._operation.cache_identity.project(params)
        return (
            agent_run_key,
            ctx.run_step,
            ctx.tool_name,
            ctx.tool_call_id,
            _stable_data([calls, arguments], ctx.run_id),
        )


def _assign_agent_run_key(ctx: RunContext[Any]) -> str:
    """Give an agent run its key. The key omits `run_id`, which changes if new code adds an earlier agent run."""
    workflow_run = current_run()
    agent_name = ctx.agent.name if ctx.agent else None
    inputs = _stable_data([agent_name, ctx.prompt, ctx.messages, ctx.deps, ctx.user_id], ctx.run_id)
    key = workflow_run.key("agent run", inputs)
    _agent_run_keys.setdefault(workflow_run, {})[ctx.run_id] = key
    return key


def _deps_data(deps: Any) -> Any:
    """Return the data in `deps`. An ordinary object's data is in its public attributes, unless it is a connection."""
    data = _stable_data(deps, run_id=None)
    if data is not None:
        return data
    if hasattr(deps, "close") or hasattr(deps, "aclose"):
        return None
    attributes = getattr(deps, "__dict__", {})
    public = {name: value for name, value in attributes.items() if not name.startswith("_")}
    return _stable_data(public, run_id=None)


def _stable_data(value: Any, run_id: str | None, enclosing_ids: tuple[int, ...] = ()) -> Any:
    """Return the part of a value that is data, and is the same in every replay.

    enclosing_ids: the ids of the enclosing values, by which a cycle is detected.
    """
    if _is_volatile(value, run_id) or id(value) in enclosing_ids:
        return None

    enclosing_ids = (*enclosing_ids, id(value))
    if isinstance(value, ModelRequest | ModelResponse):
        value = list(value.parts)
    elif isinstance(value, BaseModel):
        value = {name: getattr(value, name) for name in value.model_fields_set}
    if isinstance(value, list | tuple):
        return [_stable_data(item, run_id, enclosing_ids) for item in value]
    if isinstance(value, Mapping):
        return {
            digest(_stable_data(key, run_id, enclosing_ids)): _stable_data(item, run_id, enclosing_ids)
            for key, item in value.items()
        }
    if is_dataclass(type(value)):
        return _dataclass_data(value, run_id, enclosing_ids)
    try:
        return digest(value)
    except TypeError:
        return None  # such as a connection or a secret


def _is_volatile(value: object, run_id: str | None) -> bool:
    if isinstance(value, str):
        return value == run_id
    return isinstance(value, _VOLATILE_TYPES)


def _dataclass_data(value: Any, run_id: str | None, enclosing_ids: tuple[int, ...]) -> dict[str, Any]:
    """Leave out the fields that are empty or have their default, so that a new release of the class may add fields."""
    is_from_library = type(value).__module__.startswith("pydantic_ai.")
    data = {}
    for field in fields(value):
        if not field.compare:
            continue
        may_differ = field.name in _VOLATILE_FIELDS or field.name.startswith("_")
        if is_from_library and may_differ:
            continue
        item = _stable_data(getattr(value, field.name, None), run_id, enclosing_ids)
        default = _stable_data(field.default, run_id, enclosing_ids)
        if item not in ([], {}, default):
            data[field.name] = item
    return data
