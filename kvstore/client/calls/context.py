"""A callback for rate-limited calls. The client retries them silently, so a worker could not otherwise notice."""

from collections.abc import Callable
from contextvars import ContextVar

on_rate_limit: ContextVar[Callable[[], None]] = ContextVar("kvstore rate limit", default=lambda: None)
