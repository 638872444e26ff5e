"""Lets a retry loop above `Calls` send a write again under its first idempotency key.

With a new key the repeat would be a second write, and the first could still be applied after the loop has returned.
A loop that outlasts its key goes on with a new one, so its write must be fenced, or else harmless to apply twice.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(slots=True)
class Kept:
    """What the tries of one retry loop share."""

    keys: dict[str, object] = field(default_factory=dict)  # the request of each idempotency key
    # A repeat must equal the first request, so it carries the first try's trace context. By queue or topic.
    trace_contexts: dict[tuple[str, str], dict[str, str]] = field(default_factory=dict)


kept_keys: ContextVar[Kept | None] = ContextVar("kvstore kept keys", default=None)


def keeping_keys[T](write: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
    """Wrap `write`, so that equal requests get the same idempotency key, however often it is called.

    Plain puts and unconditional completions are not covered, since they may be sent in a batch.
    """
    kept = Kept()

    async def send() -> T:
        outer = kept_keys.get()
        kept_keys.set(kept)
        try:
            return await write()
        finally:
            if kept_keys.get() is kept:  # the garbage collector closes an abandoned call in another context
                kept_keys.set(outer)

    return send
