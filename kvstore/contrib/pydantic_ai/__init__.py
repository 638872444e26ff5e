"""Makes Pydantic AI's agents durable: in a workflow, each model request, tool call and durable operation is a step.

After an interruption, a workflow is *replayed*: its code runs again, and each step that has finished returns its
recorded result. A step finds that result by its key, so the key must be the same in every replay.

One *workflow run* may contain several *agent runs*, one for each call of `agent.run`.

This module needs the extra `pydantic-ai`.
"""

from functools import partial
from typing import Any, Self

from pydantic_ai import RunContext, UserError
from pydantic_ai import durable_exec as durable
from pydantic_ai.tools import AgentDepsT

from kvstore.client.durations import duration_ms
from kvstore.common.queues.task_rules import BACKOFF_MAX_MS
from kvstore.contrib.pydantic_ai.keys import assign_agent_run_key
from kvstore.contrib.pydantic_ai.steps import StepBackend
from kvstore.tasks import workflows
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.run import current_run

__all__ = ["KvstoreDurability"]


class KvstoreDurability(durable.BaseDurabilityCapability[AgentDepsT]):
    """A capability that records an agent's work as the steps of the calling workflow. Elsewhere it has no effect.

    steps: the options of these steps, such as `{"retries": 10}`.
    options: `name`, `models` and `event_stream_handler`, as for Pydantic AI's own durability capabilities.

    `name` is the prefix of the steps' names, and defaults to the agent's name; one of the two is required. `models` has
    the other model objects that `agent.run(model=...)` may use, by name. `event_stream_handler` receives the run's
    events inside steps, so a replay does not send them again.

    Errors that Pydantic AI knows to be permanent, such as `UserError`, are not retried. A provider's `Retry-After`
    replaces the backoff, up to `backoff_max`. Each result is an entry in the run's journal, and counts towards its
    limits. The handler of a `HandleDeferredToolCalls` capability is part of the workflow, so it may call `wait_for`. An
    agent run's OpenTelemetry spans belong to the workflow's function, and so to each replay.

    An agent run is identified by the agent's name, the prompt, the message history, `deps` and `user_id`. Runs that
    agree in all of these are counted in the order in which they start. Timestamps, run IDs, and objects that are not
    data, such as connections and `SecretStr`, do not count. A step is identified by its name, its agent run, the tool
    calls and results so far, and the ID of its tool call. A durable operation is also identified by its arguments.

    The worker logs a warning if a tool changes the data in `deps`, or in a public attribute of `deps`. A change inside
    any other object is an outside effect, which a replay does not repeat.
    """

    # Describes kvstore to Pydantic AI: the nouns for its error messages, and when to open each kind of toolset.
    engine_spec = durable.DurabilityEngineSpec(
        engine_name="kvstore",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: UserError(f"the result of a step must be JSON data: {error}"),
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),  # they would not be recorded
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
        return StepBackend(agent_name=self.name, default_model_id=self.default_model_id, config=config)

    def get_default_run_id(self) -> str | None:
        """Return an id for a new agent run, which is the same in every replay."""
        if not self.in_durable_context:
            return None
        workflow_run = current_run()
        workflow_id = workflow_run.journal.store.id
        serial = workflow_run.journal.serial  # tells this workflow run from an earlier one with the same id
        occurrence = workflow_run.key("agent run id", self.name)  # differs for each call, but not between replays
        return digest(workflow_id, serial, occurrence)

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def for_run(self, ctx: RunContext[AgentDepsT]) -> Self:
        """Give an agent run its key as it starts.

        The key depends on the run's inputs, and on its order among runs with equal inputs. The first step would be too
        late: by then, a tool may have changed the inputs, and threads may have reordered the agent runs.
        """
        if self.in_durable_context:
            assign_agent_run_key(ctx)
        return self

    async def durable_sleep(self, seconds: float) -> None:
        await workflows.sleep(max(seconds, 0), name="model poll")


def _backoff_max_seconds(options: workflows.StepOptions) -> float:
    if backoff_max := options.get("backoff_max"):
        return duration_ms("backoff_max", backoff_max) / 1000
    return BACKOFF_MAX_MS / 1000
