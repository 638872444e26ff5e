"""Makes consumers wait out rate limits. Otherwise, a rate-limited call would count as a failure of the message."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.client.calls.endpoints import with_jitter
from kvstore.client.errors import RateLimited
from kvstore.client.logs import Logger

log = Logger(__name__)

FIRST_LOGGED_TRY: Final = 8  # a shorter wait is ordinary under a rate limit


async def retry_rate_limited[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call for as long as it is rate limited. Log the reason at try 8, 16, 32 and so on."""
    tries = 0
    while True:
        try:
            return await call()
        except RateLimited as error:
            tries += 1
            if tries >= FIRST_LOGGED_TRY and tries.bit_count() == 1:
                log.warning("a call keeps being refused; waiting", tries=tries, reason=error.message)
            await asyncio.sleep(with_jitter(error.retry_after))
