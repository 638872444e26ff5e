"""The states of a channel, and the backoff between its connection attempts.

    IDLE ----call----> CONNECTING --settings have come--> READY --lost, GOAWAY, drained--> IDLE
                           |                                ^
                        failure                             | success
                           v                                |
                   TRANSIENT_FAILURE  -- attempts go on, with back-off

Calls wait for the first attempt. In TRANSIENT_FAILURE they fail immediately with the error of the last attempt, unless
they were made with `wait_for_ready`. A draining connection stays open until its last call finishes.
"""

from enum import Enum, auto
from functools import cached_property
from typing import TYPE_CHECKING, Final, final

from kvstore.common import jitter
from kvstore.rpc.options import ChannelOptions

if TYPE_CHECKING:
    import grpc

BACKOFF_FACTOR: Final = 1.6  # gRPC's connection back-off
BACKOFF_JITTER: Final = 0.2
# The connect timeout doubles after each failed attempt, up to this factor, so that a slow link or a busy host can still
# connect. A larger factor would delay the recovery from a partition, because within one attempt TCP repeats its SYN
# less and less often.
TIMEOUT_FACTOR_MAX: Final = 4
_FAILURES_MAX: Final = 100  # the count stops here, so that the exponential backoff cannot overflow


class State(Enum):
    """A copy of `grpc.ChannelConnectivity`, so that connecting does not import grpc."""

    IDLE = auto()
    CONNECTING = auto()
    READY = auto()
    TRANSIENT_FAILURE = auto()
    SHUTDOWN = auto()

    @cached_property
    def as_grpc(self) -> grpc.ChannelConnectivity:
        import grpc

        return grpc.ChannelConnectivity[self.name]


@final
class Backoff:
    """Lengthens the timeout of connection attempts, and the delay between them, while they keep failing."""

    def __init__(self, options: ChannelOptions) -> None:
        self._options = options
        self.failures = 0  # consecutive failed attempts
        self.last_error = ""

    def record_failure(self, error: str) -> None:
        self.failures = min(self.failures + 1, _FAILURES_MAX)
        self.last_error = error

    def reset(self) -> None:
        self.failures = 0

    def timeout_seconds(self) -> float:
        factor: int = min(2**self.failures, TIMEOUT_FACTOR_MAX)
        return factor * self._options.connect_timeout_ms / 1000

    def delay_seconds(self) -> float:
        shortest = self._options.reconnect_backoff_ms_min / 1000
        longest = self._options.reconnect_backoff_ms_max / 1000
        backoff = min(shortest * BACKOFF_FACTOR**self.failures, longest)
        return backoff * jitter.uniform(1 - BACKOFF_JITTER, 1 + BACKOFF_JITTER)
