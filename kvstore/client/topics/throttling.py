"""Makes consumers wait out rate limits. Otherwise, a rate-limited call would count as a failure of the message."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from kvstore.client.calls.endpoints import with_jitter
from kvstore.client.errors import RateLimited

T = TypeVar("T")


async def retry_rate_limited(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call for as long as it is rate limited."""
    while True:
        try:
            return await call()
        except RateLimited as error:
            await asyncio.sleep(with_jitter(error.retry_after))
