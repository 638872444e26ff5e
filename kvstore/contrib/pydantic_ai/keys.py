"""Derives the key by which a step finds its recorded result when a workflow is replayed.

One *workflow run* may contain several *agent runs*, one for each call of `agent.run`. The key of an agent run comes
from its inputs. The key of a step consists of that key and the step's position in the agent run.
"""

from typing import Any, Final
from weakref import WeakKeyDictionary

from pydantic_ai import RunContext
from pydantic_ai import durable_exec as durable
from pydantic_ai.messages import ToolCallPart, ToolReturnPart

from kvstore.contrib.pydantic_ai.fingerprints import fingerprint
from kvstore.tasks.workflows.run import Run, current_run

# For each workflow run: the keys of its agent runs, by Pydantic AI's `run_id`.
_agent_run_keys: Final[WeakKeyDictionary[Run, dict[str | None, str]]] = WeakKeyDictionary()


def step_key(
    ctx: RunContext[Any], operation: durable.DurableOperation[Any, Any, Any], params: Any
) -> tuple[object, ...]:
    """Identify a step by its agent run, the tool calls and results so far, and the tool call that it belongs to."""
    agent_run_key = _agent_run_key(ctx)
    inputs = [_tool_history(ctx), _identifying_arguments(operation, params)]
    return agent_run_key, ctx.run_step, ctx.tool_name, ctx.tool_call_id, fingerprint(inputs, ctx.run_id)


def assign_agent_run_key(ctx: RunContext[Any]) -> str:
    """Give an agent run its key. The key omits `run_id`, which changes if new code adds an earlier agent run."""
    workflow_run = current_run()
    agent_name = ctx.agent.name if ctx.agent else None
    inputs = fingerprint([agent_name, ctx.prompt, ctx.messages, ctx.deps, ctx.user_id], ctx.run_id)
    key = workflow_run.key("agent run", inputs)  # a digest, and a counter that tells equal inputs apart
    _agent_run_keys.setdefault(workflow_run, {})[ctx.run_id] = key
    return key


def _agent_run_key(ctx: RunContext[Any]) -> str:
    assigned_keys = _agent_run_keys.get(current_run(), {})
    return assigned_keys.get(ctx.run_id) or assign_agent_run_key(ctx)


def _tool_history(ctx: RunContext[Any]) -> list[ToolCallPart | ToolReturnPart]:
    parts = [part for message in ctx.messages for part in message.parts]
    return [part for part in parts if isinstance(part, ToolCallPart | ToolReturnPart)]


def _identifying_arguments(operation: durable.DurableOperation[Any, Any, Any], params: Any) -> object:
    if operation.config_role in ("capability", "event"):
        return operation.cache_identity.project(params)
    # The arguments of a model request or a tool call are left out. The rest of the key already determines them, and
    # validation fills in defaults that may differ in a replay.
    return ()
