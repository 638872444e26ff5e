"""A member's memory budget for responses in flight: those being built, and those that clients have not read yet.

A `Reservation` counts a response while it is built. A `Backlog` counts the bytes that a transport has queued.

    up to the limit              every response is admitted
    above the limit              large responses are refused, and backlogs older than STALE_SECONDS are dropped
    above 1.5 times the limit    backlogs of any age are dropped

To *drop* a backlog is to fail its call, which may be another client's. There is no timer for that: it happens when
memory is requested. `admits` and `has_room` drop only stale backlogs; `make_room` and `enforce_ceiling` drop any.

Small responses are never refused, so that lease renewals and ordinary requests continue. Nothing here may influence
the replicated state.

Uploads, which are requests that have arrived only in part, have a second budget, so that they cannot starve responses.
A transport counts them with `Backlog.hold`.

When that budget is full, the uploads that have gone the longest without new data are dropped and not carried out. A
call or stream fails with RESOURCE_EXHAUSTED, an HTTP request gets status 429 or a reset of its HTTP/2 stream, and a
WebSocket is closed.

While its client does not read, a watch, an Observe, a stream of renewals or a worker keeps its unsent messages. A
RangeStream or a history query keeps a slot and one message; a diff also keeps up to 5 MB of keys, and a sorted range
its whole result. The oldest backlogs are dropped first.
"""

import sys
import time
from collections.abc import Callable
from typing import Final, final

from kvstore.common.memory_limits import usable_bytes
from kvstore.errors import RESPONSE_MEMORY_FULL, Code, KvError

SMALL_BYTES: Final = 32 << 10
# Reads reserve twice a response's size, because its bytes exist both as rows and encoded while it is built.
_SMALL_RESERVATION_BYTES: Final = 2 * SMALL_BYTES
STALE_SECONDS: Final = 5.0
LIMIT_MIN: Final = 16 << 20  # the smallest default budget; it holds several values of the largest size
# The default budget is a quarter of the memory. RocksDB, the log, requests and the allocator need the rest.
_MEMORY_DIVISOR: Final = 4


@final
class ResponseBudget:
    """Counts the memory of responses, or of uploads, against a limit. Use it only on the member's event loop."""

    def __init__(self, limit: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        """limit: in bytes; 0 derives it from the memory that the process may use."""
        self.limit = limit or max(usable_bytes() // _MEMORY_DIVISOR, LIMIT_MIN)
        self.clock = clock
        self.used = 0
        self.refused = 0  # the number of refused responses, for /metrics
        self.dropped = 0  # the number of dropped backlogs, for /metrics
        # The non-empty backlogs, oldest first, with the time at which each became non-empty
        self.backlogs: dict[Backlog, float] = {}

    @staticmethod
    def unlimited() -> ResponseBudget:
        return ResponseBudget(sys.maxsize)

    def for_uploads(self) -> ResponseBudget:
        """Return a separate budget of half the size."""
        return ResponseBudget(self.limit // 2)

    @property
    def is_tight(self) -> bool:
        """Whether over half of the budget is used. Streams that can wait should then stop sending to slow clients."""
        return self.used > self.limit // 2

    def admits(self, size: int, unread: int) -> bool:
        """Return whether a response may be queued on a connection whose client has yet to read `unread` bytes.

        One connection may use at most half of the budget, so that one client cannot starve the others. This may drop
        stale backlogs to make room, and it counts a refusal.
        """
        if size <= SMALL_BYTES:
            return True
        is_within_share = unread <= self.limit // 2
        if is_within_share and self.has_room(size):
            return True
        self.refused += 1
        return False

    def has_room(self, size: int) -> bool:
        """Drop stale backlogs until `size` more bytes fit, and return whether they do."""
        could_fit = size <= self.limit
        if could_fit and self.used + size > self.limit:
            self._drop_oldest(used_max=self.limit - size, queued_before=self.clock() - STALE_SECONDS)
        return self.used + size <= self.limit

    def enforce_ceiling(self) -> None:
        """Drop backlogs while the memory used exceeds 1.5 times the limit.

        This bounds the memory of small responses and stream messages, which are not checked by `admits`.
        """
        ceiling = self.limit + self.limit // 2
        if self.used > ceiling:
            self._drop_oldest(used_max=ceiling, queued_before=self.clock())

    def make_room(self, size: int) -> None:
        """Drop backlogs of any age until `size` more bytes fit or none is left."""
        self._drop_oldest(used_max=self.limit - size, queued_before=self.clock())

    def _drop_oldest(self, used_max: int, queued_before: float) -> None:
        """Drop backlogs, oldest first, until at most `used_max` bytes are used or only newer backlogs are left."""
        while self.used > used_max and self.backlogs:
            oldest = next(iter(self.backlogs))
            if self.backlogs[oldest] > queued_before:
                return
            self.dropped += 1
            oldest.drop()

    def refusal(self, size: int) -> KvError:
        """Count a refusal, and return the error for a response of `size` bytes that does not fit."""
        self.refused += 1
        if size <= self.limit:
            return RESPONSE_MEMORY_FULL.fresh()  # a copy of the shared error; a later retry may fit
        return KvError(
            Code.RESOURCE_EXHAUSTED,
            f"kvstore: the response needs more than the {self.limit} bytes of --max-response-memory-bytes: "
            "request fewer keys at a time",
        )


@final
class Reservation:
    """The memory of one response that is being built."""

    __slots__ = ("_budget", "size")

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self.size = 0

    def add(self, size: int) -> None:
        """Reserve `size` more bytes, or release some if `size` is negative. Raises KvError if they do not fit."""
        total = self.size + size
        if size > 0 and total > _SMALL_RESERVATION_BYTES:  # a small response is never refused
            fits = total <= self._budget.limit and self._budget.has_room(size)  # may drop stale backlogs
            if not fits:
                raise self._budget.refusal(total)
        self.size = total
        self._budget.used += size

    def release(self) -> None:
        self.add(-self.size)


@final
class Backlog:
    """The bytes that one call or stream holds: an unread response, or a partly received request."""

    __slots__ = ("_abort", "_budget", "_is_closed", "size")

    def __init__(self, budget: ResponseBudget, abort: Callable[[], None]) -> None:
        """`abort` must discard the bytes and fail the call.

        It must not call a service, because it may run while log entries are being applied.
        """
        self._budget = budget
        self._abort: Callable[[], None] | None = abort
        self._is_closed = False
        self.size = 0

    def add(self, size: int) -> None:
        """Add to the backlog. A negative size means that the client has read that many bytes."""
        if self._is_closed or not size:
            return
        budget = self._budget
        if not self.size:  # it was empty
            budget.backlogs[self] = budget.clock()
        self.size += size
        budget.used += size
        if not self.size:  # it is empty now
            del budget.backlogs[self]

    def hold(self, size: int) -> None:
        """Set the size of a partly received request, after more of it has arrived.

        To make room, this drops the requests that have stalled longest.
        """
        self.add(-self.size)  # emptying the backlog first makes it the newest one afterwards
        if size and not self._is_closed:
            self._budget.make_room(size)
            self.add(size)

    def close(self) -> None:
        self.add(-self.size)
        self._is_closed = True
        self._abort = None  # breaks a reference cycle

    def drop(self) -> None:
        """Free the memory by failing the call."""
        abort = self._abort
        assert abort is not None
        self.close()
        abort()
