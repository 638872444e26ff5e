"""The event loop that members and workers run on."""

import asyncio
import warnings


def loop_factory() -> type[asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop class if uvloop is installed, since it halves the cost of sockets."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.Loop


def allow_open_connections() -> None:
    """Call this before a process closes its loop and exits. It changes the warnings of all threads.

    A closed TLS connection stays open until its peer answers, so the loop may have to close it. uvloop warns before it
    does so, and never returns if that warning is an error.
    """
    warnings.filterwarnings("ignore", "unclosed resource", ResourceWarning)
