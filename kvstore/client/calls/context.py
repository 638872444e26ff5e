"""Lets a worker learn that a call of a task is rate limited, although the client waits and retries by itself."""

from collections.abc import Callable
from contextvars import ContextVar

on_rate_limit: ContextVar[Callable[[], None]] = ContextVar("kvstore rate limit", default=lambda: None)
