"""How a long-lived stream reconnects: that of the watches, that of the keep-alives, and a worker's or consumer's."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, final

from kvstore.client.calls.credentials import TokenFile
from kvstore.client.calls.endpoints import Endpoint, EndpointPool, wait_for_quota, with_jitter
from kvstore.client.errors import ClientError, NoSpace, Overloaded, QuotaExceeded, RateLimited, Unavailable
from kvstore.errors import TOKEN_EXPIRED, Code

OUTAGE_SECONDS: Final = 2.0  # a shorter interruption, such as a proxy's reset or an election, is no outage
LATE_TOKEN_SECONDS: Final = 60.0  # how long a stream that has worked waits for its expired token file to be replaced


@final
class Resumption:
    """Chooses the member and the time for a stream's next attempt.

    waits_for_quota: if the user's quota has no room for the first stream, wait instead of raising.
    is_urgent: try the next member at once, instead of waiting for a rate limit.
    """

    def __init__(self, pool: EndpointPool, *, waits_for_quota: bool = False, is_urgent: bool = False) -> None:
        self.last_failure: ClientError | None = None
        # Called with the reason once no member has served the stream for a while, and with None when one does again.
        self.on_outage: Callable[[ClientError | None], None] = lambda _: None
        self._pool = pool
        self._endpoint = pool.preferred
        self._waits_for_quota = waits_for_quota
        self._is_urgent = is_urgent
        self._failed_at: float | None = None  # the first failure since the last message
        self._refused_at: float | None = None  # the first refusal of a token file since the last message
        self._has_responded = False

    async def run(self, follow: Callable[[Endpoint], Awaitable[None]], dial_timeout: float) -> ClientError:
        """Call `follow` again whenever its stream ends. Returns the first error that another stream would get too."""
        while True:
            endpoint = self.pick()
            try:
                await endpoint.connect(dial_timeout)
                await follow(endpoint)
                raise Unavailable(f"{endpoint.url} closed the stream")
            except ClientError as error:
                if not await self.may_resume(error):
                    return error

    def pick(self) -> Endpoint:
        self._endpoint = self._pool.pick()
        return self._endpoint

    def succeeded(self) -> None:
        self._pool.succeeded(self._endpoint)
        self._refused_at = None
        if self._failed_at is not None or not self._has_responded:
            self._failed_at, self._has_responded = None, True
            self.on_outage(None)

    async def may_resume(self, error: ClientError) -> bool:
        """Wait until the next stream may be opened. Returns False if that would not help."""
        self.last_failure, now = error, asyncio.get_running_loop().time()
        if isinstance(error, RateLimited) and not self._is_urgent:
            await asyncio.sleep(with_jitter(error.retry_after))
        elif isinstance(error, QuotaExceeded) and (self._waits_for_quota or self._has_responded):
            await wait_for_quota(error)  # the broken stream may still count towards the quota
        elif isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace):
            self._pool.failed(self._endpoint)
            self._failed_at = self._failed_at or now
            if now >= self._failed_at + OUTAGE_SECONDS:
                self.on_outage(error)
        elif self._endpoint.wants_login(error) and self._may_get_better_token(error, now):
            self._pool.failed(self._endpoint)
        else:
            return False
        await asyncio.sleep(self._pool.wait_seconds())
        return True

    def _may_get_better_token(self, error: ClientError, now: float) -> bool:
        """A login yields a valid token or fails, but a file may hold a token that is refused forever."""
        if not isinstance(self._pool.credentials, TokenFile) or error.code is not Code.UNAUTHENTICATED:
            return True
        if self._refused_at is None:
            self._refused_at = now
            return True
        is_late = self._has_responded and error.message == TOKEN_EXPIRED.message
        if is_late:
            self._failed_at = self._failed_at or now
            self.on_outage(error)
        return is_late and now < self._refused_at + LATE_TOKEN_SECONDS
