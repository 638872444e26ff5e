"""The settings in `broker_transport_options`."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Self


@dataclass(frozen=True, slots=True)
class Options:
    global_keyprefix: str = ""  # precedes all keys and the names of all queues
    lease_ttl: int = 10  # the seconds after which the messages of an unreachable worker return to their queues
    lowest_priority_first: bool = False  # as on Redis

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> Self:
        """Read our options. The same mapping has Kombu's own, so other names are no error."""
        values: dict[str, Any] = {}
        for field in fields(cls):
            value = settings.get(field.name, field.default)
            kind = type(field.default)
            if type(value) is not kind:
                raise ValueError(f"the transport option {field.name} must be of type {kind.__name__}, not {value!r}")
            values[field.name] = value
        return cls(**values)

    @property
    def key_prefix(self) -> str:
        return f"{self.global_keyprefix}celery/"

    def task_queue(self, queue: str) -> str:
        """Return the cluster's name for one of Kombu's queues."""
        return self.global_keyprefix + queue
