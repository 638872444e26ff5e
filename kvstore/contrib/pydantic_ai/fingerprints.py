"""Reduces a value to its *fingerprint*: the part that is the same in every replay of a workflow.

Containers become lists and dicts, and plain values become digests. `OMITTED` stands for everything else: what differs
between replays, refers back to its own container, or is not data.

    ["Paris", 3, connection]  ->  [digest("Paris"), digest(3), OMITTED]
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Final

from pydantic import BaseModel
from pydantic_ai import RunContext
from pydantic_ai import durable_exec as durable
from pydantic_ai.messages import ModelRequest, ModelResponse, SystemPromptPart

from kvstore.tasks.workflows.identity import digest

OMITTED: Final = None

# These types, and these fields of Pydantic AI's classes, may differ between replays. Instructions often hold the date.
_VOLATILE_TYPES: Final = (RunContext, durable.ModelRequestContextProjection, SystemPromptPart)
_VOLATILE_FIELDS: Final = ("timestamp", "duration", "run_id", "conversation_id", "tool_call_id", "instructions")


def fingerprint(value: object, run_id: str | None = None) -> Any:
    """Return the value's fingerprint. The agent run's id is omitted wherever it occurs."""
    return _Walker(run_id).visit(value)


def deps_fingerprint(deps: object) -> Any:
    """Return the fingerprint of an agent's dependencies. For an ordinary object, use its public attributes."""
    as_data = fingerprint(deps)
    if as_data is not OMITTED:
        return as_data

    is_connection = hasattr(deps, "close") or hasattr(deps, "aclose")
    if is_connection:
        return OMITTED
    attributes = getattr(deps, "__dict__", {})
    return fingerprint({name: value for name, value in attributes.items() if not name.startswith("_")})


@dataclass(frozen=True, slots=True)
class _Walker:
    """Takes the fingerprints of the values at one level of nesting."""

    run_id: str | None
    enclosing_ids: tuple[int, ...] = ()  # the `id` of each container around this level, to detect a cycle

    def visit(self, value: object) -> Any:
        if self._is_volatile(value) or id(value) in self.enclosing_ids:
            return OMITTED

        inner = _Walker(self.run_id, (*self.enclosing_ids, id(value)))
        content = _content_of(value)
        if isinstance(content, list | tuple):
            return [inner.visit(item) for item in content]
        if isinstance(content, Mapping):
            return {digest(inner.visit(key)): inner.visit(item) for key, item in content.items()}
        if is_dataclass(type(content)):
            return inner.visit_fields(content)
        try:
            return digest(content)
        except TypeError:
            return OMITTED  # such as a connection or a secret

    def visit_fields(self, instance: Any) -> dict[str, Any]:
        """Skip the fields that are empty or have their default, so that a new release of a dataclass may add fields."""
        is_from_library = type(instance).__module__.startswith("pydantic_ai.")
        by_name = {}
        for field in fields(instance):
            if not field.compare:
                continue
            may_differ = field.name in _VOLATILE_FIELDS or field.name.startswith("_")
            if is_from_library and may_differ:
                continue

            actual = self.visit(getattr(instance, field.name, None))
            default = self.visit(field.default)
            if actual not in ([], {}, default):
                by_name[field.name] = actual
        return by_name

    def _is_volatile(self, value: object) -> bool:
        if isinstance(value, str):
            return value == self.run_id
        return isinstance(value, _VOLATILE_TYPES)


def _content_of(value: object) -> Any:
    """Return the parts of a message, the fields that were set in a Pydantic model, or else the value itself."""
    if isinstance(value, ModelRequest | ModelResponse):
        return list(value.parts)
    if isinstance(value, BaseModel):
        return {name: getattr(value, name) for name in value.model_fields_set}
    return value
