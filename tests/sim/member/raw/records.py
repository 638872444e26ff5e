"""The clients' records of their requests and leases."""

from dataclasses import dataclass, field
from typing import Any

from kvstore.errors import KvError
from tests.support.consistency.history import Operation


@dataclass(slots=True)
class Asked(Operation):
    """An operation with its request and its response or error."""

    request_id: str = ""
    method: str = ""
    request: Any = None
    response: Any = None
    error: KvError | None = None
    keys: list[bytes] = field(default_factory=list)
    age_max: float = 0.0  # the staleness bound of a `stale` read, in seconds; 0: unbounded


@dataclass(slots=True)
class LeaseLog:
    """A holder's record of one lease. Times are in seconds."""

    id: int
    ttl: int  # the granted TTL
    granted: float  # when the grant was requested
    alive: list[tuple[float, float, int]] = field(default_factory=list)  # keep-alives: (sent, responded, TTL)
    revoked: float = 0.0  # when the response to the revocation arrived
