"""Looks host names up, so that a slow name server delays a connection and does not prevent it.

If one of the name servers is down, every lookup takes longer than the timeout of a connection attempt. A lookup
therefore continues after the attempt that began it has timed out, and later attempts share its result.

Only the result of a slow lookup is cached, for a time in proportion to the lookup's duration. So while the name servers
are healthy, every attempt sees the current addresses.
"""

import asyncio
import socket
from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

SLOW_SECONDS: Final = 0.5  # the result of a faster lookup is not kept
KEPT_FACTOR: Final = 2  # a result is kept for this multiple of the time that its lookup took

_Lookup = asyncio.Task[Sequence[Any]]

# The running and cached lookups. The references are weak, so that those of a closed event loop are freed.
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
    await asyncio.wait([lookup])  # `shield` would log a failure that comes after this attempt's timeout
    return lookup.result()
