"""The clients' records of their requests and leases."""

from dataclasses import dataclass, field
from typing import Any

from kvstore.errors import KvError
from tests.support.consistency.history import Operation


@dataclass(slots=True)
class Asked(Operation):
    """An operation with its request and answer."""

    request_id: str = ""
    method: str = ""
    request: Any = None
    response: Any = None
    error: KvError | None = None
    keys: list[bytes] = field(default_factory=list)
    age_max: float = 0.0  # seconds; of a `stale` read with a bound


@dataclass(slots=True)
class LeaseLog:
    """One lease, as its holder knows it. Times are seconds."""

    id: int
    ttl: int  # granted
    granted: float  # when it was asked for
    alive: list[tuple[float, float, int]] = field(default_factory=list)  # keep-alives: asked, answered, TTL
    revoked: float = 0.0  # when the answer came
