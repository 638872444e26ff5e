"""Limits the rate of each client's calls, even if the client ignores the retry time that it is given.

A refusal costs almost as much as a small request, so refusing alone would protect nobody. There are three stages:

1. A call above the rate is refused at once, with a time to retry.
2. If a client is refused often, its refusals are delayed. This slows down a client that waits for responses. Its
   connection is still read as usual, because it also carries lease renewals.
3. If a client keeps sending while thousands of its refusals are delayed, its connections are read slowly
   (connection/reading.py).

The messages of streams cannot be refused, so only the third stage applies to them.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol, final

from kvstore.errors import KvError, rate_limited
from kvstore.rpc.server.base import Call, Caller

PROMPT_REFUSALS: Final = 50  # refusals per second that a client gets without a delay
# Maximum delay of a refusal. A token bucket takes this long to fill, so a client loses no tokens by waiting.
DELAY_SECONDS_MAX: Final = 1.0
DELAYED_MAX: Final = 2_000  # maximum number of delayed refusals per client
# Maximum number of delayed refusals across all clients. They count towards the server's limit on calls in progress.
ALL_DELAYED_MAX: Final = 8_000
RETRY_SECONDS_MAX: Final = 1.0
SLOW_READING_SECONDS: Final = 2.0  # stage 3 ends after the client has stayed within PROMPT_REFUSALS for this long

_IDLE_SECONDS: Final = 2.0  # a client that has sent nothing for this long may be pruned
_CLIENTS_MIN: Final = 1024  # idle clients are pruned only when there are at least this many clients
_GOLDEN_RATIO: Final = 0.6180339887  # spreads the delays, since its multiples modulo 1 are evenly distributed


class Sender(Caller, Protocol):
    """A caller with its connection."""

    @property
    def is_inner(self) -> bool: ...

    def slow_down(self) -> None: ...

    def hang_up(self) -> None: ...


class Limit(NamedTuple):
    client: str  # identifies the client in error messages; callers with the same value share one rate
    per_second: int


class Policy(Protocol):
    """Says which limit applies to a caller. None means that the caller is not limited."""

    def of_calls(self, method: str, sender: Sender) -> Limit | None: ...

    def of_messages(self, sender: Sender) -> Limit | None: ...

    def refused(self, sender: Sender) -> None:
        """Called for each call that is refused."""


@final
class _Bucket:
    """A token bucket whose capacity is one second's worth of tokens."""

    __slots__ = ("refilled_at", "tokens")

    def __init__(self) -> None:
        self.tokens = math.inf  # starts full; `take` caps it at the capacity
        self.refilled_at = 0.0

    def take(self, count: int, per_second: int, now: float) -> bool:
        self.tokens = min(per_second, self.tokens + (now - self.refilled_at) * per_second)
        self.refilled_at = now
        if self.tokens < count:
            return False
        self.tokens -= count
        return True


@final
class _Client:
    """The token buckets of one client, and the state of its refusals."""

    __slots__ = ("calls", "delayed_refusals", "messages", "prompt_refusals", "retry_at", "slow_reading_until")

    def __init__(self) -> None:
        self.calls = _Bucket()
        self.messages = _Bucket()
        self.prompt_refusals = _Bucket()  # limits the refusals that are sent without a delay
        self.delayed_refusals = 0  # refusals that are waiting to be sent
        self.retry_at = 0.0  # the earliest retry time that the next refusal may suggest
        self.slow_reading_until = 0.0

    @property
    def last_active(self) -> float:
        return max(self.calls.refilled_at, self.messages.refilled_at)

    def next_error(self, limit: Limit, now: float) -> KvError:
        """Return a rate limit error. Retry times are staggered, so that the retries do not all arrive at once."""
        next_token = self.calls.refilled_at + (1 - self.calls.tokens) / limit.per_second
        earliest = max(self.retry_at, next_token, now)
        retry_at = min(earliest, now + RETRY_SECONDS_MAX)
        self.retry_at = retry_at + 1 / limit.per_second
        reason = f"{limit.client} may make {limit.per_second} requests a second"
        retry_ms = max(1, round(1000 * (retry_at - now)))
        return rate_limited(reason, retry_ms)


def _spread_delays() -> Iterator[float]:
    """Yield delays between half of DELAY_SECONDS_MAX and all of it, so that a burst is not retried all at once."""
    fraction = 0.0
    while True:
        fraction = (fraction + _GOLDEN_RATIO) % 1
        yield DELAY_SECONDS_MAX * (1 + fraction) / 2


class _Refusal(NamedTuple):
    """A call above its client's rate that has yet to get its error."""

    client: _Client
    limit: Limit
    fail: Callable[[KvError], None]

    def send(self, now: float) -> None:
        self.fail(self.client.next_error(self.limit, now))


@final
class RateLimiter:
    """Admits or refuses calls according to the limits that `policy` sets for their clients."""

    def __init__(self, policy: Policy, now: Callable[[], float]) -> None:
        """`now` returns monotonic seconds."""
        self._policy = policy
        self._now = now
        self._clients: dict[str, _Client] = {}
        self._prune_threshold = _CLIENTS_MIN
        self._delayed_refusals = 0  # the total over all clients
        self._delays = _spread_delays()

    def admit(self, method: str, calls: list[Call]) -> list[Call]:
        """Return the calls that may proceed, and refuse the others."""
        admitted = []
        for call in calls:
            limit = self._policy.of_calls(method, call)
            if limit is None:
                admitted.append(call)
                continue

            client = self._get_or_add_client(limit)
            now = self._now()
            if client.calls.take(1, limit.per_second, now):
                admitted.append(call)
            else:
                self._refuse(_Refusal(client, limit, call.fail), call, call.time_remaining, now)
                call.request = b""  # frees the request, which may be large
        return admitted

    async def admit_or_raise(self, method: str, sender: Sender, time_remaining: float | None) -> None:
        """Admit a call to a generated servicer. Raises KvError."""
        limit = self._policy.of_calls(method, sender)
        if limit is None:
            return
        client = self._get_or_add_client(limit)
        now = self._now()
        if client.calls.take(1, limit.per_second, now):
            return

        # Unlike a future, a queue still accepts a delayed error after the waiting task has been cancelled.
        errors: asyncio.Queue[KvError] = asyncio.Queue()
        self._refuse(_Refusal(client, limit, errors.put_nowait), sender, time_remaining, now)
        raise await errors.get()

    def received(self, sender: Sender, messages: int) -> None:
        """Count messages of a stream, and read the connection slowly if they exceed the client's rate."""
        limit = self._policy.of_messages(sender)
        if limit is None:
            return
        bucket = self._get_or_add_client(limit).messages
        if not bucket.take(messages, limit.per_second, self._now()):
            sender.slow_down()

    def _refuse(self, refusal: _Refusal, sender: Sender, time_remaining: float | None, now: float) -> None:
        """Send a refusal, either now or after a delay."""
        self._policy.refused(sender)
        delay = self._escalate(refusal.client, sender, now)
        if time_remaining is not None:
            # Refuse before the deadline, since a timeout would not tell the client that the call had no effect.
            delay = min(delay, time_remaining / 2)

        if delay:
            refusal.client.delayed_refusals += 1
            self._delayed_refusals += 1
            asyncio.get_running_loop().call_later(delay, self._send_delayed, refusal)
        else:
            refusal.send(now)

    def _escalate(self, client: _Client, sender: Sender, now: float) -> float:
        """Apply the stage that the client has reached, and return the seconds by which to delay its refusal."""
        # Stage 1: refuse at once.
        if client.prompt_refusals.take(1, PROMPT_REFUSALS, now):
            return 0.0

        # Stage 2: delay the refusal.
        delay = next(self._delays)
        has_room_to_delay = client.delayed_refusals < DELAYED_MAX and self._delayed_refusals < ALL_DELAYED_MAX
        if has_room_to_delay and now >= client.slow_reading_until:
            return delay

        # Stage 3: also read the connection slowly.
        client.slow_reading_until = now + SLOW_READING_SECONDS
        sender.slow_down()
        return delay if has_room_to_delay else 0.0

    def _send_delayed(self, refusal: _Refusal) -> None:
        refusal.client.delayed_refusals -= 1
        self._delayed_refusals -= 1
        refusal.send(self._now())

    def _get_or_add_client(self, limit: Limit) -> _Client:
        client = self._clients.get(limit.client)
        if client is None:
            if len(self._clients) >= self._prune_threshold:
                self._prune()
            client = self._clients[limit.client] = _Client()
        return client

    def _prune(self) -> None:
        """Forget idle clients, whose buckets are full again."""
        cutoff = self._now() - _IDLE_SECONDS
        self._clients = {name: client for name, client in self._clients.items() if client.last_active > cutoff}
        self._prune_threshold = max(_CLIENTS_MIN, 2 * len(self._clients))
