"""Looks host names up, so that a slow name server delays a connection and does not prevent it.

With one dead name server, every lookup takes longer than a connection attempt may. So a lookup outlives the attempt
that began it, and later attempts share its result. The result is kept in proportion to the time that it took, so with
a healthy name server, every attempt sees the current addresses.
"""

import asyncio
import socket
from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

SLOW_SECONDS: Final = 0.5  # the result of a faster lookup is not kept
KEPT_FACTOR: Final = 2  # a result is kept for this multiple of the time that its lookup took

_Lookup = asyncio.Task[Sequence[Any]]

# Weak, so that a closed event loop leaves nothing behind.
_lookups: Final[WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str, int], _Lookup]] = WeakValueDictionary()


async def look_up(host: str, port: int) -> Sequence[Any]:
    """Return the host's TCP addresses as `getaddrinfo` does. Raises OSError."""
    loop = asyncio.get_running_loop()
    key = (loop, host, port)
    began = loop.time()

    def forget(_: _Lookup) -> None:
        del _lookups[key]

    def finished(lookup: _Lookup) -> None:
        seconds = loop.time() - began
        has_failed = lookup.cancelled() or lookup.exception() is not None
        if has_failed or seconds < SLOW_SECONDS:
            forget(lookup)
        else:
            loop.call_later(KEPT_FACTOR * seconds, forget, lookup)  # the timer keeps the lookup alive

    lookup = _lookups.get(key)
    if lookup is None:
        lookup = loop.create_task(loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        lookup.add_done_callback(finished)
        _lookups[key] = lookup
    return await asyncio.shield(lookup)
