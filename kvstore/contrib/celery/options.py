"""The settings in `broker_transport_options`."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Final, Self

REPUBLISH_SECONDS: Final = 600  # how long a message that is republished after an error is deduplicated


@dataclass(frozen=True, slots=True)
class Options:
    global_keyprefix: str = ""  # precedes all keys and the names of all queues
    # The seconds for which an acknowledged or rejected message stays visible, or 0 for the cluster's default.
    keep: int = REPUBLISH_SECONDS
    lease_ttl: int = 10  # the seconds after which the messages of an unreachable worker return to their queues
    max_blocked_seconds: int = 0  # for how long the keeper stands in for a blocked worker, or 0 for no limit
    lowest_priority_first: bool = False  # deliver lower priority numbers first, as the Redis transport does
    is_prunable: bool = True  # not a setting: a settled message may lose its payload, unless the user has set `keep`

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> Self:
        """Read kvstore's options. The same mapping holds Kombu's own options, so unknown names are ignored."""
        values: dict[str, Any] = {}
        for field in fields(cls):
            value = settings.get(field.name, field.default)
            kind = type(field.default)
            if type(value) is not kind:
                raise ValueError(f"the transport option {field.name} must be of type {kind.__name__}, not {value!r}")
            values[field.name] = value
        if "priority_steps" in settings and "lowest_priority_first" not in settings:
            raise ValueError("priority_steps is an option of Redis; set lowest_priority_first to keep its order")
        values["is_prunable"] = "keep" not in settings
        return cls(**values)

    def __post_init__(self) -> None:
        if self.lease_ttl < 1:
            raise ValueError("the transport option lease_ttl must be at least 1")
        if self.max_blocked_seconds < 0:
            raise ValueError("the transport option max_blocked_seconds must not be negative")
        if self.keep and self.keep < REPUBLISH_SECONDS:
            raise ValueError(f"the transport option keep must be at least {REPUBLISH_SECONDS}")

    @property
    def key_prefix(self) -> str:
        return f"{self.global_keyprefix}celery/"

    def task_queue(self, queue: str) -> str:
        """Return the cluster's name for one of Kombu's queues."""
        return self.global_keyprefix + queue
