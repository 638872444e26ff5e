"""The choice of the event loop that members and workers run on."""

import asyncio


def loop_factory() -> type[asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop class if uvloop is installed, since it halves the cost of sockets."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.Loop
