"""A callback that tells a worker when a call is rate-limited, since the client retries such calls silently."""

from collections.abc import Callable
from contextvars import ContextVar

on_rate_limit: ContextVar[Callable[[], None]] = ContextVar("kvstore rate limit", default=lambda: None)
