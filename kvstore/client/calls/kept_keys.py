"""Lets a retry loop above `Calls` send a write again under its first idempotency key.

With a new key the repeat would be a second write, and the first could still be applied after the loop has returned.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class KeptKey(NamedTuple):
    request: object
    key: str
    log_time_ms: int  # the timestamp in the key


kept_keys: ContextVar[list[KeptKey] | None] = ContextVar("kvstore kept keys", default=None)


def keeping_keys(write: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
    """Wrap `write`, so that equal requests get the same idempotency key, however often it is called.

    Plain puts and unconditional completions are not covered, since they may be sent in a batch.
    """
    kept: list[KeptKey] = []

    async def send() -> T:
        outer = kept_keys.get()
        kept_keys.set(kept)
        try:
            return await write()
        finally:
            if kept_keys.get() is kept:  # the garbage collector closes an abandoned call in another context
                kept_keys.set(outer)

    return send
