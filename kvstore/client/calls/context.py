"""The callbacks through which a worker follows the calls that its tasks make."""

from collections.abc import Callable
from contextvars import ContextVar

# Called when a call is rate-limited, since the client retries such calls silently.
on_rate_limit: ContextVar[Callable[[], None]] = ContextVar("kvstore rate limit", default=lambda: None)
# Called before a write is sent. It raises in a workflow's function, whose replays would repeat the write.
before_write: ContextVar[Callable[[], None]] = ContextVar("kvstore write", default=lambda: None)
