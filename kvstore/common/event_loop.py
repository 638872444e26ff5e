"""The choice of the event loop that members and workers run on."""

import asyncio
import warnings


def loop_factory() -> type[asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop class if uvloop is installed, since it halves the cost of sockets."""
    try:
        import uvloop
    except ImportError:
        return None

    class Loop(uvloop.Loop):
        def close(self) -> None:
            # A closed TLS connection stays open until its peer answers, so the loop may have to close it. uvloop warns
            # before it does so, and never returns if that warning is an error.
            with warnings.catch_warnings(action="ignore", category=ResourceWarning):
                super().close()

    return Loop
